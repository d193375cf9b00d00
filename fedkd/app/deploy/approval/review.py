"""Describe what a job asks of a client, and what that costs."""

import math
from collections.abc import Iterable, Iterator
from contextlib import chdir, suppress

from fedkd.algorithms import client_admission, client_schedule, full_job_schedule
from fedkd.app.deploy.approval.cost import SERVICE_MEMORY_GB
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.approval.privacy_unit import describe_unit
from fedkd.app.prepare.forecast.noisy_rounds import describe_num_rounds
from fedkd.app.prepare.forecast.signal_to_noise import forecast_utility
from fedkd.app.scenario.config import Scenario, TopicScenario
from fedkd.data.checks.label_checks import check_labels
from fedkd.data.samples import format_truncated
from fedkd.errors import FedkdError, ModelError, Notice
from fedkd.federation.privacy.budget import describe_budget, open_budget
from fedkd.federation.privacy.config import (
    get_mechanism,
)
from fedkd.federation.privacy.description import (
    DRAFTED_SCHEMA,
    describe_collusion,
    describe_guarantee,
    describe_secure_sums,
    describe_shared_noise,
    describe_trust,
)
from fedkd.federation.privacy.mechanisms.dp_sgd import DPSGD
from fedkd.federation.privacy.remaining import EXHAUSTED_FRACTION
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.run_directory import MODEL_DIR
from fedkd.models import is_pretrained, parse_model, parse_teacher
from fedkd.models.architecture import describe_round_model
from fedkd.models.coverage import TextUse, check_coverage, check_texts
from fedkd.models.teachers.base import PREVIEW
from fedkd.results.formatting import format_epsilon

_CALIBRATION_TOLERANCE = 0.99  # Calibrated noise spends slightly less than its target.


def describe_cost(plan: JobPlan) -> Iterator[str]:
    """Open a review with what the job costs the client, in privacy and in computation."""
    yield "What this job costs:"
    if plan.mechanism.unit:
        yield from _describe_job_budget(plan)
        yield from _describe_stricter_privacy(plan)
        if plan.schema and plan.schema.is_drafted:
            yield Notice(f"  {DRAFTED_SCHEMA}", code="drafted_schema")
    else:
        yield from _describe_exposure(plan)
    yield from describe_unit(plan.policy, plan.state, plan.private.group)
    cost = plan.cost
    memory_gb = SERVICE_MEMORY_GB + cost.memory_gb
    text = (
        f"  It needs roughly {memory_gb:.1f} GB of memory, with the service itself, and "
        f"{60 * cost.cpu_hours:,.1f} CPU minutes, apart from the size of your teacher and of "
        "pretrained models."
    )
    yield Notice(text, code="cost", memory_gb=memory_gb, cpu_hours=cost.cpu_hours)


def describe_plan(plan: JobPlan) -> Iterator[str]:
    """List every reply that a job can obtain, how it is protected, and any warnings."""
    policy = plan.policy
    config = plan.seeds[0].config
    yield from _describe_steps(plan)
    yield from _describe_budget_split(plan)
    if config.pretrain_teacher:
        allowed = policy.allows("pretraining", deployed=True)
        state = "allowed" if allowed else "declined unless `allow` lists 'pretraining'"
        yield Notice(f"  pretraining: {state}", code="allow.pretraining", allowed=allowed)
    yield from _describe_sampling(plan)
    yield from (f"This client loads the model {name}" for name in plan.models)
    # A plugin's step may train anything, and describes that itself.
    is_custom = any(step.trains and step.has_own_entry for step in plan.schedule)
    if (models := plan.round_models) and (plan.replacements or not is_custom):
        yield Notice(f"On this client, {describe_round_model(*models)}.", code="round_model")
    yield from describe_new_classes(plan)
    yield from _describe_secure_aggregation(plan)
    title = "Privacy limit for all jobs together" if plan.mechanism.unit else "Privacy"
    yield f"{title}: {describe_guarantee(policy)}"
    yield f"  {describe_budget(plan.state, policy)}"
    yield from _forecast_utility(plan)
    sizes = f"{len(plan.private)} training and {len(plan.test)} test samples"
    yield f"Data version {plan.version.number}: {sizes}"
    if config.declared_samples and not plan.mechanism.unit:
        text = "  Without DP, the releases can reveal the exact size, despite `data.num_samples`."
        yield Notice(text, code="exact_size")
    yield from _describe_teachers(plan)
    # Under DP, an operator who acted on this count would reveal what the noise hides.
    public = (inputs for p in plan.job.public.values() for inputs in (p.transfer, p.test))
    keys = {key for inputs in public for key in inputs.duplicate_keys()}
    count = len(keys.intersection(plan.private.inputs.duplicate_keys()))
    if count and not plan.mechanism.unit:
        text = f"{count} public samples are also private ones, which eases membership inference."
        yield Notice(text, code="public_duplicates", count=count)
    yield from dict.fromkeys(plan.notes)
    if isinstance(plan.scenario, Scenario):
        yield from _check_teacher_inputs(plan)
        yield from _describe_coverage(plan)


def _describe_exposure(plan: JobPlan) -> Iterator[str]:
    """Say how a coordinator could find a record in the releases of a job without DP."""
    text = (
        "  This job has no differential privacy (DP). Assume that the coordinator can tell whether "
        "a record is in your data. Statistics and predictions can both reveal this, above all if "
        "it chooses the queries or forges their generator."
    )
    yield Notice(text, code="membership_exposed")
    if open_budget(plan.state, "").ledger.events:
        text = (
            "  Once this job releases anything, the epsilon of earlier jobs no longer holds for "
            "this data, and jobs with a budget are refused."
        )
        yield Notice(text, code="voids_guarantee")
    if any(step.uses_student and step.release for step in plan.schedule):
        text = (
            "  This client would run the coordinator's students on your data. A crafted student "
            "can find a chosen record, even under secure aggregation."
        )
        yield Notice(text, code="crafted_student")
    yield (
        "  Only `epsilon` in policy.toml bounds this risk. `fedkd audit` measures leakage in a "
        "simulation, but understates what a hostile coordinator learns."
    )


def _describe_secure_aggregation(plan: JobPlan) -> Iterator[str]:
    """Say whether replies are masked, and what the server can still learn from their sums."""
    privacy = plan.scenario.plan.privacy
    yield f"Secure aggregation: {'on' if privacy.secure_aggregation else 'off'}"
    if not privacy.secure_aggregation:
        return
    yield f"  {describe_trust(plan.requested)}"
    for notice in describe_secure_sums(privacy, len(plan.job.clients), plan.num_enrolled):
        yield Notice(f"  {notice}", code=notice.code, **notice.details)
    policy = plan.policy if plan.shares_noise else plan.requested
    for notice in describe_shared_noise(policy, len(plan.job.clients), plan.num_enrolled):
        state = "allows it" if plan.shares_noise else "declines, so each adds all of its noise"
        text = f"  {notice} This client {state}."
        yield Notice(text, code=notice.code, **notice.details, allowed=plan.shares_noise)


def _describe_steps(plan: JobPlan) -> Iterator[str]:
    """List the steps that the client would take, and say why it declines the others."""
    config = plan.seeds[0].config
    seeds = f", in each of {len(plan.seeds)} seeds" if plan.seeds[1:] else ""
    yield f"The server can ask for{seeds}:"
    weights = config.instance_weights and bool(plan.private)  # They are fitted to private data.
    notices = (
        notice
        for seed in plan.seeds
        for notice in seed.schedule.describe(plan.policy, instance_weights=weights)
    )
    for notice in dict.fromkeys(notices):
        yield Notice(f"  {notice}", code=notice.code, **notice.details)
    admission = client_admission(config, plan.policy)
    for name, step in full_job_schedule(config, plan.policy).kinds.items():
        if error := admission.refusal(step):
            text = f"  {name}: optional, and declined. The job can run without it. {error}"
            yield Notice(text, code="step_declined", kind=name, key=error.key)


def describe_new_classes(plan: JobPlan) -> Iterator[str]:
    """Name the classes that are new to the client."""
    if unknown := plan.unknown_classes:
        text = (
            f"{len(unknown):,} of the job's classes are new to this client: "
            f"{format_truncated(unknown)}. Check that the federation agreed on them, since each "
            "class lets a forged generator aim at another record. Approving the job accepts them."
        )
        if plan.settings.data.class_names:
            text += " Only if you have samples of them, append them to `data.class_names`."
        yield Notice(text, code="new_classes", count=len(unknown))


def _describe_budget_split(plan: JobPlan) -> Iterator[str]:
    """Say how the steps would share the DP budget of the statistics, or what declining means."""
    if not (isinstance(plan.scenario, Scenario) and plan.scenario.plan.shares_budget):
        return
    if plan.shares_budget:
        share = 1 - plan.schedule.statistics_share
        text = f"  Unless a client declines them, these rounds get {share:.0%} of the same budget"
    else:
        text = (
            "  Without these rounds, the whole budget goes to the statistics. If the job's method "
            "needs them, as LELP does, it fails before it spends any"
        )
    yield Notice(text, code="budget_split", allowed=plan.shares_budget)
    if plan.shares_budget:
        rounds = describe_num_rounds(plan.scenario.plan, plan.schedule, plan.job.signal_to_noise)
        yield Notice(f"  {rounds}", code=rounds.code, **rounds.details)


def _describe_teachers(plan: JobPlan) -> Iterator[str]:
    """Say for each seed whether the client trains its teacher, reuses it or needs none."""
    has_topics = isinstance(plan.scenario, TopicScenario)
    model = "topic model" if has_topics else f"{plan.settings.teacher.model!r} teacher"
    for seed in plan.seeds:
        if plan.uses_teacher:
            text = f"{'reuses the' if seed.is_trained else 'uses a new'} {model} from client.toml"
        elif any(step.keeps_state for step in seed.schedule):
            text = f"takes these steps, and saves any model in {seed.run_dir / MODEL_DIR}"
        else:
            text = "takes only these steps and trains no teacher"
        if seed.is_trained:
            text += "; earlier releases are replayed"
        text = f"  seed {seed.config.seed} {text}"
        yield Notice(text, code="teacher", reused=seed.is_trained, used=plan.uses_teacher)


def _check_teacher_inputs(plan: JobPlan) -> Iterator[str]:
    """Say if the client's teacher cannot read the job's type of input."""
    transfer = plan.job.public[plan.scenario.seeds[0]].transfer
    try:
        with chdir(plan.folder):
            parse_teacher(plan.settings.teacher, "teacher").check_inputs(transfer, "teacher.model")
    except FedkdError as error:
        text = f"Change [teacher] in client.toml: {error}"
        yield Notice(text, code="unusable_teacher", key=error.key)


def _describe_stricter_privacy(plan: JobPlan) -> Iterator[str]:
    """Say if the client gives the job less than it asks for, instead of refusing it."""
    if not plan.requested.protected_unit:
        text = "  The job asks for no DP, but this client's policy applies it."
        yield Notice(text, code="dp_added")
    asked = plan.requested.epsilon
    granted = plan.job_epsilon
    is_calibrated_here = not get_mechanism(plan.policy).is_calibrated
    if asked and granted and is_calibrated_here and granted < _CALIBRATION_TOLERANCE * asked:
        text = (
            f"  The job asks for epsilon {asked:g}, but this client's budget and limits allow "
            f"only {granted:.4g}. It adds more noise, which costs accuracy."
        )
        yield Notice(text, code="epsilon_reduced", asked=asked, granted=granted)


def _describe_job_budget(plan: JobPlan) -> Iterator[str]:
    """Say what the job spends under DP, the new total, and what other clients could do to it."""
    budget = plan.policy.epsilon
    spent = plan.job_epsilon
    total = plan.epsilon
    if spent is None:
        yield "  The epsilon of this job's mechanism cannot be forecast."
    elif total is None:
        text = "  No epsilon holds for this data, because earlier releases had no DP."
        yield Notice(text, code="unprotected_releases")
    elif spent:
        is_last = budget is not None and total > EXHAUSTED_FRACTION * budget
        text = (
            f"  This job spends epsilon {format_epsilon(spent)} per {plan.policy.protected_unit} "
            f"at delta {plan.policy.delta:g}, even if it fails later."
        )
        if is_last:
            text += (
                " That uses up the budget, so no later job can train on this data. To keep some, "
                "set `approval.max_job_epsilon` in policy.toml."
            )
        yield Notice(text, code="job_epsilon", epsilon=spent, exhausts_budget=is_last)
    else:
        yield "  This job spends no further epsilon."
    if total is not None:
        limit = "" if budget is None else f", out of a budget of {budget:g}"
        text = f"  Your total for all jobs is then {format_epsilon(total)}{limit}."
        yield Notice(text, code="forecast", epsilon=total)
    if plan.unmasked_epsilon is not None:
        worst = describe_collusion(plan.unmasked_epsilon)
        yield Notice(f"  {worst}", code=worst.code, **worst.details)
    privacy = plan.scenario.plan.privacy
    is_shared = privacy.secure_aggregation and plan.mechanism.protection == "noisy-sums"
    if spent and is_shared and not privacy.spare_clients:
        text = "  The job has no spare clients: any one can stop it after this budget is spent."
        yield Notice(text, code="no_spare_client")


def _forecast_utility(plan: JobPlan) -> Iterator[str]:
    """Say whether the budget is likely to be spent on a useful model, from declared facts alone."""
    scenario = plan.scenario
    mechanism = plan.mechanism
    config = plan.seeds[0].config
    if not (isinstance(scenario, Scenario) and plan.job_epsilon and config.declared_samples):
        return
    if scenario.plan.trains_in_steps:
        return
    noise = mechanism.scale
    if isinstance(mechanism, DPSGD):
        noise /= math.sqrt(mechanism.steps)
    elif mechanism.protection != "noisy-sums":
        return
    sizes = [config.declared_samples] * len(plan.job.clients)
    schema = Template.of(plan.job.public[config.seed].transfer).schema
    try:
        notice = forecast_utility(
            scenario.plan,
            sizes,
            noise,
            len(config.class_names),
            schema,
            statistics_share=plan.schedule.statistics_share,
            counts_people=plan.policy.protected_unit == "person",
        )
    except FedkdError as error:  # The job is untrusted, and its generator not yet planned.
        yield Notice(f"  The forecast failed: {error}", code="forecast_failed")
        return
    assumption = f"If all {len(sizes)} clients have this one's declared size and noise"
    yield Notice(f"  {assumption}: {notice}", code=notice.code, **notice.details)


def _describe_coverage(plan: JobPlan) -> list[str]:
    """Compare the private data with the job's transfer set, for the operator alone.

    This is not part of :class:`JobPlan`, so no finding or failure can affect an approval.
    """
    public, data = plan.job.public[plan.scenario.seeds[0]], plan.settings.data
    try:
        transfer = public.transfer[: len(public.transfer) - public.num_augmented]
        texts = transfer.as_text()
        if plan.scenario.plan.sampling:  # The job has no samples, so the data is its own reference.
            transfer = plan.private.inputs
            texts = ()
            if not transfer:
                return []
        with chdir(plan.folder):
            teacher = parse_teacher(plan.settings.teacher, "teacher")
            notices = check_labels({data.path: plan.private}, data.label_column, public.class_names)
            notices += check_coverage(
                transfer.summarize(),
                {data.path: plan.private.inputs},
                labels={data.path: plan.private.label},
                others={data.test: plan.test.inputs} if data.test else {},
                texts=[TextUse("teacher", teacher, plan.private.text, texts)],
            )
    except Exception as error:  # The job's data is untrusted, and the teacher not yet validated.
        return [_coverage_failure(error)]
    return _list_findings(plan, notices)


def check_models_on_private_data(plan: JobPlan) -> list[str]:
    """Warn of a job's model that would lose much of the texts, or of a teacher's class order.

    Call this only for an operator's review, never on the way to an approval. The coordinator chose
    the tokenizer, and a crafted one could take longer on a chosen text.
    """
    scenario = plan.scenario
    notices: list[Notice] = []
    try:
        with chdir(plan.folder):
            if isinstance(scenario, TopicScenario):
                # This imports the topic models, which other clients do not need.
                from fedkd.app.prepare.topic_data import check_encoders  # noqa: PLC0415

                own = plan.settings.topics.encoder if plan.settings.topics else None
                names = (scenario.topics.encoder, scenario.topics.student.encoder, own)
                distinct = [name for name in dict.fromkeys(names) if name]
                notices += check_encoders(distinct, plan.private.inputs)
            else:
                model = parse_model(scenario.student, "student")
                student = TextUse("student", model, plan.private.text).parts[-1]
                teacher = TextUse("teacher", parse_teacher(plan.settings.teacher, "teacher"))
                if student.checkpoint not in (None, teacher.checkpoint):
                    notices += check_texts([student])
                notices += _check_class_order(plan)
    except Exception as error:  # The job's models are untrusted.
        return [_coverage_failure(error)]
    return _list_findings(plan, notices)


def _check_class_order(plan: JobPlan) -> Iterable[Notice]:
    if not (is_pretrained(plan.settings.teacher.model) and plan.uses_teacher):
        return ()
    with PREVIEW.set(True), suppress(ModelError):  # An approval says what is wrong with it.
        return [note for note in plan.check_teacher(plan.seeds[0])[1] if isinstance(note, Notice)]
    return ()


def _coverage_failure(error: Exception) -> Notice:
    return Notice(f"The coverage check failed: {error}", code="coverage_failed")


def _list_findings(plan: JobPlan, notices: Iterable[Notice]) -> list[str]:
    """Return the warnings about private data, and under DP say that epsilon does not cover them."""
    lines: list[str] = [notice for notice in notices if notice.code]
    if lines and plan.mechanism.unit:
        text = (
            "These findings stay on this client, and epsilon does not cover them. The coordinator "
            "sees your decision, so do not base it on findings about a few samples."
        )
        lines.append(Notice(text, code="unprotected_findings"))
    return lines


def _describe_sampling(plan: JobPlan) -> Iterator[str]:
    """Say where the queries come from if the job has none, and which statistic is declined."""
    sampling = plan.scenario.plan.sampling
    if sampling is None:
        return
    if sampling.statistic and not plan.policy.generator_statistic:
        text = (
            f"  {sampling.statistic}: declined, so this client only sends predictions. To send it, "
            "policy.toml needs 'exact_statistics' in `allow`, no privacy mechanism for teachers "
            "and no `statistics` list that lacks it. The job fails if all clients decline"
        )
        yield Notice(text, code="allow.exact_statistics", allowed=False)
    if not (client_schedule(plan.seeds[0].config, plan.policy) and sampling.num_samples):
        return
    origin = "the job's schema alone"
    if sampling.statistic:
        origin = "one generator that the server sends later, so you cannot review them now"
    text = f"This client draws the {sampling.num_samples} transfer samples from {origin}."
    yield Notice(text, code="sampled_queries", count=sampling.num_samples)
    if sampling.statistic:
        text = (
            "  If a later job updates this job's student, its generator can describe this job's "
            "samples too, also to sites that join only then."
        )
        yield Notice(text, code="later_generator")
