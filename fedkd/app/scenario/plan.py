"""Make a scenario's automatic choices, each in one function, from public settings alone.

A deployed client runs this on the approved job, so the server cannot send it another plan.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from fedkd.algorithms import ALGORITHMS
from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.algorithms.consensus import ConsensusRounds
from fedkd.algorithms.one_shot import FollowUp, OneShot, TeacherRequests
from fedkd.algorithms.votes import PrivateVotes
from fedkd.app.scenario.algorithm import parse_algorithm
from fedkd.app.scenario.choices import protocol, releases
from fedkd.app.scenario.choices.draft import Draft
from fedkd.app.scenario.compatibility import features, keys_ruling_out
from fedkd.app.scenario.consent import check_scenario_entries
from fedkd.app.scenario.generators import frozen_encoder, input_type
from fedkd.app.scenario.tables import ClassificationTables, TopicTables
from fedkd.data.clients_config import NATURAL_PARTITIONS
from fedkd.federation.algorithm import Algorithm
from fedkd.federation.plan import Plan, TopicPlan
from fedkd.federation.privacy.config import MechanismSpec, sends_only_statistics
from fedkd.federation.protocol.client_config import Sampling
from fedkd.federation.rounds import RoundsConfig
from fedkd.methods import METHODS, Method, needs_bias, parse_methods
from fedkd.models import is_deep
from fedkd.topics.method import distinct_queries, parse_topic_methods

MAX_COMPARED_SITES = 100  # Each one trains several models.


def resolve_plan(scenario: ClassificationTables) -> Plan:
    """Return the plan of a scenario. Use ``scenario.plan``, which does this only once.

    Raises:
        ScenarioError: If a choice is impossible, or depends on an invalid ``[[method]]`` table.
    """
    draft = Draft(scenario)
    if scenario.data.cv:
        draft.set("data.test_size", 0.0)
    custom = parse_algorithm(scenario)
    if custom:
        _choose_for_custom(draft, custom)
    else:
        for step in _CLASSIFICATION_STEPS:
            step(draft)
    return Plan(
        **draft.shared_settings(),
        listed_methods=scenario.method,
        unread_steps=_unread_steps(parse_methods(scenario.method)),
        num_folds=_num_selecting_folds(draft),
        labels=scenario.labels,
        teacher=scenario.teacher,
        student=scenario.main_model,
        server=scenario.server,
        release=scenario.release,
        sampling=Sampling(0) if custom and not custom.has_queries else _sampling(draft),
        algorithm=custom or _built_in_algorithm(draft),
        student_rounds=draft.tables.rounds if draft.is_anchored or draft.is_private else None,
        requires_rounds=draft.is_private and bool(protocol.key_asking_for_rounds(scenario)),
        compares_sites=draft.compares_sites,
        code_version=scenario.run.code_version,
    )


def resolve_topic_plan(scenario: TopicTables) -> TopicPlan:
    """Return the plan of a topic scenario. Its clients sample nothing: only the server does."""
    draft = Draft(scenario)
    check_scenario_entries(draft.privacy)
    releases.choose_documents(draft)
    shared = draft.shared_settings()
    topics = scenario.topics
    if topics.queries_words:
        settings = {"name": "word-queries", "sums_words": draft.privacy.secure_aggregation}
    else:
        queries = distinct_queries(parse_topic_methods(scenario.method))
        settings = {"name": "document-queries", "queries": queries, "rounds": shared["rounds"]}
    algorithm = ALGORITHMS.parse({**settings, "topics": topics}, "topics")
    return TopicPlan(**shared, algorithm=algorithm, topics=topics, sampling=None)


def _choose_for_custom(draft: Draft[ClassificationTables], algorithm: Algorithm) -> None:
    """Plan a custom algorithm, whose clients serve only its steps and any generator's statistic."""
    draft.set("rounds", None)  # Even an empty table would mean consensus rounds.
    draft.set("student", draft.tables.main_model)
    if algorithm.has_queries:
        releases.choose_transfer_set(draft)
    if draft.privacy.needs_selection:
        draft.set("privacy.mechanism", MechanismSpec(name="gaussian"))
        reason = "no other mechanism protects the steps of an algorithm"
        draft.explain("privacy.mechanism", "gaussian", reason, "privacy.epsilon")
    privacy = draft.privacy
    if privacy.override and "mechanism" not in privacy.model_fields_set:
        noisy_sums = {"mechanism": MechanismSpec(name="gaussian")}
        overrides = [
            table.model_copy(update=noisy_sums) if table.epsilon and not table.mechanism else table
            for table in privacy.override
        ]
        draft.set("privacy.override", tuple(overrides))
    releases.choose_cell_repair(draft)
    if algorithm.has_student:
        _choose_client_evaluation(draft)
        _choose_baselines(draft)
    else:
        draft.trains_baselines = False


def _choose_client_evaluation(draft: Draft[ClassificationTables]) -> None:
    """A deployment without a test set gets its metrics from the clients, if that is possible."""
    tables = draft.tables
    is_open = "evaluate_student" not in tables.clients.model_fields_set
    is_needed = tables.run.backend == "remote" and not tables.data.has_test_set
    if not (is_open and is_needed):
        return
    if not keys_ruling_out(features.CLIENT_EVALUATION, tables, deployed=True):
        draft.choose("clients.evaluate_student", True, "the server has no test set")


def _choose_baselines(draft: Draft[ClassificationTables]) -> None:
    """Train deep models again only on request, since that costs several times the job itself."""
    tables = draft.tables
    run = tables.run
    clients = tables.clients
    is_natural = clients.partition.by in NATURAL_PARTITIONS
    has_sites = is_natural and 1 < clients.count <= MAX_COMPARED_SITES
    is_requested = any(baseline.name == "client-models" for baseline in tables.baseline)
    draft.compares_sites = run.has_baselines and (has_sites or is_requested)
    if run.baselines is not None or run.backend == "remote" or not tables.data.has_test_scores:
        return
    reason = "they would train a deep model again; `run.baselines = true` adds them"
    if is_deep(tables.student) and not tables.baseline:
        draft.trains_baselines = False
        draft.explain("supervised baselines", "are skipped", reason)
    has_deep_teacher = any(map(is_deep, protocol.teacher_tables(tables.teacher).values()))
    if has_sites and has_deep_teacher and not is_requested:
        draft.compares_sites = False
        draft.explain("the sites' own models", "are skipped", reason)


def _num_selecting_folds(draft: Draft[ClassificationTables]) -> int | None:
    """Return ``data.cv``, unless a client has DP: its ε does not cover what the folds select."""
    return None if draft.privacy.uses_dp else draft.tables.data.cv


def _built_in_algorithm(draft: Draft[ClassificationTables]) -> Algorithm:
    """Return the algorithm of the chosen protocol."""
    tables = draft.tables
    rounds = tables.rounds
    if draft.is_private:
        return _private_votes(draft)
    if sends_only_statistics(draft.privacy):
        return OneShot()
    teachers = _teacher_requests(draft)
    if rounds and draft.is_anchored:
        num_teachers = rounds.num_sampled(tables.clients.count)
        by_size = parse_methods(tables.method)[0].weights == "size"
        return AnchoredRounds(
            teachers=teachers,
            rounds=RoundsConfig(
                count=rounds.count, bounded=bool(rounds.bounded), clients_per_round=num_teachers
            ),
            starts_independent=bool(protocol.key_for_independent_teachers(tables)),
            equal_share=None if by_size else 1 / num_teachers,
            num_folds=_num_selecting_folds(draft),
        )
    if rounds and rounds.count > 1:
        has_test_set = tables.data.has_test_scores
        return ConsensusRounds(teachers=teachers, rounds=rounds, has_test_set=has_test_set)
    return OneShot(teachers=teachers)


def _distinct_follow_ups(methods: Sequence[Method]) -> tuple[FollowUp, ...]:
    """List a request once for all variants of a built-in method that have the same soft labels."""
    distinct: dict[tuple[str, FollowUp], FollowUp] = {}
    for method in methods:
        ensemble = method.model_dump_json(
            include={"name", "weights", "normalize_weights", "aggregation"}
        )
        source = ensemble if method.name in METHODS.builtin_paths else method.key
        distinct |= {(source, asked): asked for asked in method.requirements.follow_ups}
    return tuple(distinct.values())


def _unread_steps(methods: Sequence[Method]) -> dict[str, list[str]]:
    """Name the follow-up steps that each method would not have if it ran alone."""
    steps = TeacherRequests(follow_ups=_distinct_follow_ups(methods)).follow_up_steps
    first_step = {asked: name for name, asked in reversed(steps.items())}
    return {
        method.key: sorted(set(steps) - {first_step[a] for a in method.requirements.follow_ups})
        for method in methods
    }


def _teacher_requests(draft: Draft[ClassificationTables]) -> TeacherRequests:
    """Ask independent teachers for all that the methods and baselines need."""
    tables = draft.tables
    if draft.privacy.secure_aggregation:  # Clients apply their own weights, and send nothing else.
        return TeacherRequests(predicts_test=tables.data.has_test_set)
    methods = parse_methods(tables.method)
    has_baselines = tables.run.has_baselines and tables.data.has_test_set
    return TeacherRequests(
        num_bias_inputs=tables.release.num_bias_inputs if needs_bias(methods) else 0,
        follow_ups=_distinct_follow_ups(methods),
        predicts_test=has_baselines,
        evaluates=has_baselines,
    )


def _private_votes(draft: Draft[ClassificationTables]) -> PrivateVotes:
    tables = draft.tables
    assert tables.rounds is not None
    kind = draft.privacy.generator
    has_embeddings = kind is not None and kind.reads_features
    on_words = input_type(tables.data, tables.student) == "text" and not has_embeddings
    return PrivateVotes(rounds=tables.rounds, on_words=on_words)


def _sampling(draft: Draft[ClassificationTables]) -> Sampling | None:
    tables = draft.tables
    transfer = tables.data.transfer
    if not transfer.is_sampled:
        return None
    statistic = draft.privacy.generator_statistic
    kind = draft.privacy.generator
    encoder = frozen_encoder(tables.student) if kind and kind.reads_features else None
    return Sampling(transfer.num_sampled, statistic, encoder if statistic else None)


# Each step may depend on the choices of those before it.
_CLASSIFICATION_STEPS: tuple[Callable[[Draft[ClassificationTables]], None], ...] = (
    releases.choose_transfer_set,
    releases.check_listed_statistics,
    releases.choose_mechanism,
    releases.choose_statistics_cost,
    protocol.choose_private_rounds,
    protocol.choose_published_protocol,
    protocol.choose_rounds,
    protocol.explain_one_round_teachers,
    protocol.choose_bound,
    protocol.explain_teacher_schedule,
    releases.choose_teachers,
    releases.choose_instance_weights,
    releases.explain_defenses,
    _choose_client_evaluation,
    releases.choose_cell_repair,
    _choose_baselines,
)
