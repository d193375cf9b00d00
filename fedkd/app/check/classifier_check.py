"""Dry run of a classification scenario: data sizes, communication, privacy and advice."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean

import numpy as np

from fedkd.aggregation.anchored_targets import MIN_CLIENTS_TO_CLIP
from fedkd.algorithms.anchored import TEACHING
from fedkd.app.engines.placement import plan_placement
from fedkd.app.prepare.classifier_data import ClassificationData, prepare, split_data
from fedkd.app.prepare.forecast.client_policies import (
    ClientPolicies,
    check_client_sizes,
    describe_privacy_cost,
)
from fedkd.app.prepare.forecast.expected_steps import RoundsForecast, Usage
from fedkd.app.prepare.forecast.limits import describe_limits
from fedkd.app.prepare.forecast.privacy_units import seeds_per_budget
from fedkd.app.prepare.forecast.synthetic_queries import describe_samples, describe_sampling
from fedkd.app.prepare.transfer_set import SMALL_TRANSFER_SIZE
from fedkd.app.report.terminal.dry_run import (
    DryRun,
    PlanItem,
    PlannedClient,
    describe_labels,
)
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.published import describe_deviations
from fedkd.data.server_config import ServerConfig
from fedkd.data.split.federated_data import FederatedData
from fedkd.data.split.server_data import ServerDataset
from fedkd.data.split.transfer import held_out_start
from fedkd.errors import Notice, add_seed_to_errors
from fedkd.federation.adversaries import attacks_by_client
from fedkd.federation.multi_round import BoundedRounds
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.description import (
    SEEDED_NOISE,
    UNPROTECTED_SERVER_DATA,
    describe_guarantee,
    describe_secure_sums,
    describe_shared_noise,
    disclaimers,
)
from fedkd.federation.teacher_steps import PREDICT
from fedkd.methods import Method, parse_methods
from fedkd.methods.knot import KNOT
from fedkd.models import parse_model, parse_teachers
from fedkd.models.architecture import name_models
from fedkd.results.formatting import format_bytes

SMALL_CLIENT_SIZE = 100  # a smaller client may get no training samples with another seed


def preflight(
    scenario: Scenario, seeds: Sequence[int]
) -> tuple[ClassificationData, tuple[str, ...]]:
    """Prepare the first of ``seeds``, check the others, and return the data with all warnings.

    Raises:
        FedkdError: For any problem that can be detected before training.
    """
    prepared = prepare(scenario, seeds[0])
    federation = prepared.federation
    _check_other_seeds(scenario, federation, seeds[1:])
    warnings = [
        *federation.warnings,
        *dict.fromkeys(text for space in prepared.spaces.values() for text in space.warnings),
        *(
            Notice(f"{name} would refuse: {error}", code="client_would_refuse", key=error.key)
            for name, error in prepared.policies.refusals.items()
        ),
        *RoundsForecast.of(scenario, federation).warnings,
        *_unprotected_rounds_advice(scenario),
        *describe_deviations(scenario.plan),
        *_bag_of_words_advice(scenario, len(federation.transfer) - federation.num_augmented),
    ]
    if scenario.plan.has_teachers:
        warnings += _frozen_student_advice(scenario, federation)
        warnings += _label_skew_advice(scenario, parse_methods(scenario.method), federation)
    return prepared, tuple(warnings)


def dry_run(scenario: Scenario) -> DryRun:
    """Partition the data for the first seed and summarize the run without training.

    Raises:
        FedkdError: For any problem that can be detected before training.
    """
    methods = parse_methods(scenario.method)
    prepared, warnings = preflight(scenario, scenario.seeds)
    federation = prepared.federation
    resolved = prepared.policies
    num_transfer = len(federation.transfer)
    num_original = num_transfer - federation.num_augmented
    rounds = scenario.plan.teacher_rounds
    num_test = sum(len(client.test) for client in federation.clients)
    run = scenario.run
    has_teachers = scenario.plan.has_teachers
    usage = Usage(scenario, federation)
    forecast = usage.forecast
    is_independent = forecast.has_independent_teachers
    has_server_site = scenario.plan.has_server_site and (
        bool(forecast.schedule) or not has_teachers or not scenario.plan.has_client_data
    )
    indices = range(len(federation.clients))
    uploads = list(map(usage.upload_bytes, indices))
    clients = tuple(_plan_clients(scenario, federation, uploads))
    byte_counts = max(uploads, key=Counter.total)
    space = prepared.spaces[scenario.labels.resolved_geometry]
    has_knot = any(isinstance(method, KNOT) for method in methods)
    has_costs = has_knot or (bool(methods) and space.geometry != "onehot")
    stand_in = "the generator's classifier" if federation.is_sampled else "class prototypes"
    if scenario.plan.trains_in_steps:
        stand_in = f"the soft labels of {scenario.plan.algorithm.name!r}"
    evaluation = f"{num_test} test samples"
    if scenario.data.cv:
        evaluation = f"{scenario.data.cv} more runs cross-validate the federation, outside any ε"
    elif not num_test and scenario.plan.has_student:
        num_queried = rounds.num_queries(num_original)
        num_held_out = num_queried - held_out_start(num_queried)
        metric = "teacher agreement" if has_teachers else f"agreement with {stand_in}"
        evaluation = f"no test set, so {num_held_out} are held out to measure {metric}"
    return DryRun(
        scenario=scenario,
        class_names=federation.class_names,
        num_transfer=num_original,
        num_test=num_test,
        clients=clients,
        data=(
            ("engine", f"{run.backend}: {plan_placement(scenario)}"),
            ("classes", describe_labels(space, with_cost=has_costs)),
            ("transfer", f"{num_original} {describe_samples(scenario, federation)}; {evaluation}"),
            *(
                _describe_queries(federation, byte_counts[PREDICT] + byte_counts[TEACHING])
                if is_independent
                else ()
            ),
            *(("text", note) for note in federation.text_loss),
            *_describe_server(scenario.server, federation.server, is_site=has_server_site),
        ),
        releases=(
            *describe_sampling(scenario, federation, resolved.policies),
            *_describe_uploads(scenario, byte_counts),
            *usage.describe_steps(),
            *usage.describe_downloads(),
            *forecast.describe(scenario),
            *usage.describe_round_models(),
            (
                "limits",
                describe_limits(
                    [usage.limits(index, with_baselines=True) for index in indices],
                    seeds_per_budget(scenario),
                ),
            ),
            *_describe_privacy(scenario, federation, resolved),
            *(("forecast", note) for note in prepared.signal if note.code != "low_signal"),
            *(
                ("not claimed", sentence)
                for sentence in disclaimers(
                    scenario.plan.privacy,
                    has_groups=bool(scenario.data.group_column),
                    trains_in_steps=scenario.plan.trains_in_steps,
                )
            ),
            *(
                [("not claimed", UNPROTECTED_SERVER_DATA)]
                if scenario.server and scenario.plan.privacy.uses_dp
                else ()
            ),
            *_describe_adversaries(scenario, [client.name for client in federation.clients]),
        ),
        students=tuple(_describe_students(scenario, prepared, forecast.source(stand_in))),
        warnings=warnings,
    )


def _check_other_seeds(scenario: Scenario, federation: FederatedData, seeds: Sequence[int]) -> None:
    """Check the partitions of further seeds, if they could fail although the first one passed."""
    smallest = min(len(client.train) for client in federation.clients)
    at_risk = not scenario.plan.privacy.is_default or smallest < SMALL_CLIENT_SIZE
    by = scenario.clients.partition.by
    varies = by in ("dirichlet", "custom") or (by in ("domain", "source") and at_risk)
    if not varies or not scenario.data.has_source:
        return
    for seed in seeds:
        with add_seed_to_errors(seed):
            other = split_data(scenario, seed)
            scenario.check_clients([client.name for client in other.clients])
            check_client_sizes(scenario, other)


def _describe_queries(data: FederatedData, num_bytes: int) -> Iterator[PlanItem]:
    """Describe what augmentation costs each client."""
    total = len(data.transfer)
    count = data.num_augmented
    if count:
        cost = f"{count} more queries and {format_bytes(num_bytes * count // total)} per client"
        yield "augmented", f"{cost}, so there are {total} queries in all"


def _describe_server(
    server: ServerConfig | None, data: ServerDataset | None, *, is_site: bool
) -> Iterator[PlanItem]:
    if server is None or data is None:
        return
    num_train = len(data.train)
    num_val = len(data.validation)
    if is_site:
        text = "they are never sent, but clients receive models that are fitted to them"
        yield "server", f"{num_train + num_val} labeled samples act as one more site; {text}"
        return
    origin = f"loaded from {server.model_path}" if server.model_path else f"trained on {num_train}"
    roles = {
        "a teacher": server.use_as_teacher,
        "a warm start for students": server.starts_students,
    }
    role = " and ".join(name for name, enabled in roles.items() if enabled) or "a baseline"
    yield (
        "server",
        f"{num_train + num_val or 'no'} labeled samples; "
        f"the server model is {origin} and used as {role}"
        + (f"; {num_val} are used for calibration" if server.calibrates_students else ""),
    )
    if server.pretrain_teachers:
        yield "", f"{num_train} samples are sent to the clients to pretrain their teachers"


def _unprotected_rounds_advice(scenario: Scenario) -> Iterator[Notice]:
    """Warn if neither validation nor clipping limits what one client can do in anchored rounds."""
    algorithm = scenario.plan.algorithm
    privacy = scenario.plan.privacy
    if not (isinstance(algorithm, BoundedRounds) and scenario.plan.skips_validation):
        return
    has_few_replies = algorithm.num_sampled(scenario.clients.count) < MIN_CLIENTS_TO_CLIP
    if algorithm.rounds > 1 and (has_few_replies or privacy.secure_aggregation):
        yield Notice(
            "One dishonest site can ruin the student. These rounds have no validation, and "
            f"clipping protects only with at least {MIN_CLIENTS_TO_CLIP} sites per round and "
            "without secure aggregation. Test the student on labeled data before you use it.",
            code="unprotected_rounds",
        )


def _bag_of_words_advice(scenario: Scenario, num_transfer: int) -> Iterator[Notice]:
    if scenario.student.model != "bow" or not scenario.plan.has_student:
        return
    if num_transfer < SMALL_TRANSFER_SIZE:
        can_augment = scenario.plan.data.transfer.num_augmented == 0 and not scenario.plan.sampling
        more = ", derive more with `data.transfer.num_augmented`," if can_augment else ""
        yield Notice(
            f"The transfer set has only {num_transfer} samples. A bag-of-words student learns "
            "only the words in them, so it can be far less accurate than its teachers. "
            f"Add samples{more} or set `student.model = 'encoder'`.",
            code="small_transfer_set",
        )


def _frozen_student_advice(scenario: Scenario, federation: FederatedData) -> Iterator[Notice]:
    """Warn if a head on frozen embeddings is to learn from ready-made transformers."""
    if scenario.student.model != "encoder":
        return
    from fedkd.models.teachers.frozen import FrozenTeacher  # noqa: PLC0415

    teachers = parse_teachers(scenario.plan.teacher, [client.name for client in federation.clients])
    if any(isinstance(t, FrozenTeacher) and not Path(t.name).is_file() for t in teachers):
        yield Notice(
            "The student's encoder is frozen, so it can inherit little of what pretrained teachers "
            "know. Set `student.model = 'transformer'` to fine-tune it.",
            code="frozen_student",
        )


def _label_skew_advice(
    scenario: Scenario, methods: Sequence[Method], federation: FederatedData
) -> Iterator[Notice]:
    """Suggest better settings if the average client has at most half of the classes."""
    mean_classes = fmean(np.unique(client.train.label).size for client in federation.clients)
    if not 0 < mean_classes <= len(federation.class_names) / 2:
        return
    skew = f"Sites have {mean_classes:.0f} of {len(federation.class_names)} classes on average."
    keys = [m.key for m in methods if isinstance(m, KNOT) and m.objective != "mixture"]
    if keys and len(federation.clients) >= 3 and not scenario.plan.instance_weights:
        yield Notice(
            f"{skew} The objective of {', '.join(keys)} follows the median teacher, which has not "
            "seen the class. Set `objective = 'mixture'`.",
            code="knot_label_skew",
        )


def _describe_students(
    scenario: Scenario, prepared: ClassificationData, stand_in: str
) -> Iterator[PlanItem]:
    """Name each student's source and settings. Only its run can tell which corrections apply."""
    plan = scenario.plan
    spaces = plan.pipeline(prepared.spaces, None).spaces
    for method in parse_methods(plan.method):
        settings = {
            f"{method.weights} weighting": plan.has_teachers,
            "calibration": method.calibration != "none",
            "shrinkage": plan.has_teachers and method.shrinks_in(spaces[method.key]),
        }
        text = f"learns from {'the teachers' if plan.has_teachers else stand_in}"
        if asked := [name for name, is_set in settings.items() if is_set]:
            text += f"; its method asks for {', '.join(asked)}"
        yield method.key, text


def _describe_privacy(
    scenario: Scenario, federation: FederatedData, resolved: ClientPolicies
) -> Iterator[PlanItem]:
    """Describe the guarantee and the privacy cost of each distinct client policy."""
    if not resolved.policies:
        yield "privacy", f"every site: {describe_guarantee(PrivacyPolicy())}"
    if scenario.run.seeded_noise and scenario.plan.privacy.uses_dp:
        yield "privacy", SEEDED_NOISE
    groups: dict[PrivacyPolicy, list[str]] = {}
    for client, policy in resolved.policies.items():
        groups.setdefault(policy, []).append(client)
    for policy, clients in groups.items():
        names = "every site" if len(groups) == 1 else ", ".join(clients)
        yield "privacy", f"{names}: {describe_guarantee(policy)}"
        event = resolved.events[clients[0]]
        for sentence in describe_privacy_cost(scenario, federation, policy, event):
            text = f"{sentence[0].upper()}{sentence[1:]}."
            if isinstance(sentence, Notice):
                text = Notice(text, sentence.code, **sentence.details)
            yield "", text


def _plan_clients(
    scenario: Scenario, federation: FederatedData, uploads: Sequence[Counter[str]]
) -> Iterator[PlannedClient]:
    teachers = parse_teachers(scenario.plan.teacher, [client.name for client in federation.clients])
    *names, _ = name_models([*teachers, parse_model(scenario.student, "student")])
    for client, teacher, sizes in zip(federation.clients, names, uploads, strict=True):
        yield PlannedClient.of(
            client,
            len(federation.class_names),
            teacher=teacher,
            sent_bytes=sizes.total(),
        )


def _describe_uploads(scenario: Scenario, byte_counts: Counter[str]) -> Iterator[PlanItem]:
    """State the size of the largest upload, given its bytes by step, and what hides it."""
    privacy = scenario.plan.privacy
    parts = ", ".join(f"{format_bytes(count)} for {name}" for name, count in byte_counts.items())
    form = "masked" if privacy.secure_aggregation else "before compression"
    yield "sends", f"{format_bytes(byte_counts.total())} per site, {form}: {parts or 'no arrays'}"
    if privacy.secure_aggregation:
        for describe in (describe_secure_sums, describe_shared_noise):
            for notice in describe(privacy, scenario.clients.count):
                yield "secure sums", notice
    averaging = [b.name for b in scenario.baseline if b.name in ("fedavg", "fedprox")]
    if averaging:
        text = (
            f"{', '.join(averaging)}: simulated for comparison. It exchanges model weights, which "
            "these sizes and the privacy settings do not cover."
        )
        yield "baseline", Notice(text, code="baseline_sends_weights", baselines=averaging)


def _describe_adversaries(scenario: Scenario, names: Sequence[str]) -> Iterator[PlanItem]:
    attacks = attacks_by_client(scenario.adversary, names)
    for attack in dict.fromkeys(attacks.values()):
        clients = ", ".join(name for name in attacks if attacks[name] == attack)
        samples = "samples" if attack.trigger is None else f"texts with {attack.trigger!r}"
        share = f"{100 * attack.fraction:g}%"
        yield "adversary", f"{clients}: {attack.kind}, on {share} of the {samples}"
