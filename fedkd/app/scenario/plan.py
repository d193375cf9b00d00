"""Make a scenario's automatic choices, each in one function, from public settings alone.

A deployed client runs this on the approved job, so the server cannot send it another plan.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar

from fedkd.aggregation.config import AggregationConfig
from fedkd.algorithms import ALGORITHMS
from fedkd.algorithms.anchored import AnchoredRounds
from fedkd.algorithms.consensus import ConsensusRounds
from fedkd.algorithms.one_shot import FollowUp, OneShot, TeacherRequests
from fedkd.algorithms.votes import PrivateVotes
from fedkd.app.scenario.algorithm import parse_algorithm
from fedkd.app.scenario.compatibility import features, keys_ruling_out
from fedkd.app.scenario.consent import check_scenario_entries
from fedkd.app.scenario.generators import choose_generator, frozen_encoder, input_type
from fedkd.app.scenario.published import PAPERS, PLAIN_AVERAGE
from fedkd.app.scenario.rounds import RoundsTable
from fedkd.app.scenario.tables import BaseScenario, ClassificationTables, TopicTables
from fedkd.data.clients_config import NATURAL_PARTITIONS, ClientsConfig
from fedkd.data.config import SAMPLED_ORIGINS, DataConfig
from fedkd.errors import ScenarioError
from fedkd.federation.algorithm import Algorithm
from fedkd.federation.plan import Choice, Plan, RequestSettings, TopicPlan
from fedkd.federation.privacy.config import MechanismSpec, PrivacyConfig, sends_only_statistics
from fedkd.federation.privacy.mechanisms.base import SharesBudget
from fedkd.federation.protocol.client_config import Sampling
from fedkd.federation.releases import CLASS_SUMS, TOPIC_STATISTICS, WORD_ANSWERS, WORDS
from fedkd.federation.rounds import RoundsConfig
from fedkd.generators import GENERATORS
from fedkd.methods import METHODS, Method, needs_bias, parse_methods
from fedkd.models import can_anchor, is_deep, is_trainable
from fedkd.models.spec import ModelSpec, TeacherSpec
from fedkd.topics.method import distinct_queries, parse_topic_methods

MAX_COMPARED_SITES = 100  # Each one trains several models.
_CANNOT_ANCHOR = "pretrained, or an estimator without a regressor that takes sample weights"
TablesT = TypeVar("TablesT", bound=BaseScenario)


class _Draft(Generic[TablesT]):
    """A scenario whose open settings are being filled in. The original is not changed."""

    def __init__(self, scenario: TablesT) -> None:
        privacy = PrivacyConfig.from_base(scenario.privacy)
        self.tables = scenario.model_copy(update={"privacy": privacy})
        self.choices: list[Choice] = []
        self.trains_baselines = scenario.run.has_baselines
        self.compares_sites = False

    @property
    def privacy(self) -> PrivacyConfig:
        return PrivacyConfig.from_base(self.tables.privacy)

    @property
    def is_anchored(self) -> bool:
        """Whether the protocol of anchored rounds and validation has been asked for or chosen."""
        rounds = self.tables.rounds
        return isinstance(rounds, RoundsTable) and rounds.protocol == "anchored"

    @property
    def is_private(self) -> bool:
        """Whether private votes may share the DP budget of the generator's statistics."""
        rounds = self.tables.rounds
        return isinstance(rounds, RoundsTable) and rounds.protocol == "votes"

    @property
    def has_anchored_rounds(self) -> bool:
        """Whether the anchored protocol has several rounds, so that teachers can be anchored."""
        rounds = self.tables.rounds
        return self.is_anchored and rounds is not None and rounds.count > 1

    def set(self, key: str, value: object) -> None:
        """Set a dotted key, given by the names of its attributes."""

        def updated(table: Any, name: str, *rest: str) -> Any:
            inner = updated(getattr(table, name), *rest) if rest else value
            return table.model_copy(update={name: inner})

        self.tables = updated(self.tables, *key.split("."))

    def choose(self, key: str, value: str | int, reason: str, cause: str = "") -> None:
        """Set a key that the user left open, and record why."""
        self.set(key, value)
        self.choices.append(Choice(key.removesuffix("_"), value, reason, cause))

    def release(self, *statistics: str) -> None:
        """Have the clients also release these statistics."""
        self.set("privacy", self.privacy.with_statistics(statistics))

    def shared_settings(self) -> dict[str, Any]:
        """Return the attributes that the plans of both tasks take from the finished draft."""
        tables = self.tables
        run = tables.run
        rounds = RoundsConfig(count=1)  # One round uses every client and the whole transfer set.
        if (
            tables.rounds is not None
            and tables.rounds.count > 1
            and not (self.is_anchored or self.is_private)
        ):
            count = {"count": tables.rounds.count}  # Topics have their own default.
            rounds = RoundsConfig.from_base(tables.rounds).model_copy(update=count)
        return {
            "name": tables.name,
            "data": DataConfig.from_base(tables.data),
            "clients": ClientsConfig.from_base(tables.clients),
            "method": tables.method,
            "aggregation": AggregationConfig.from_base(tables.aggregation),
            "privacy": self.privacy,
            "rounds": rounds,
            "requests": RequestSettings(
                run.chunk_size, run.max_retries, run.timeout, run.has_baselines
            ),
            "trains_baselines": self.trains_baselines,
            "choices": tuple(self.choices),
        }


def resolve_plan(scenario: ClassificationTables) -> Plan:
    """Return the plan of a scenario. Use ``scenario.plan``, which does this only once.

    Raises:
        ScenarioError: If a choice is impossible, or depends on an invalid ``[[method]]`` table.
    """
    draft = _Draft(scenario)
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
        labels=scenario.labels,
        teacher=scenario.teacher,
        student=scenario.main_model,
        server=scenario.server,
        release=scenario.release,
        sampling=Sampling(0) if custom and not custom.has_queries else _sampling(draft),
        algorithm=custom or _built_in_algorithm(draft),
        student_rounds=draft.tables.rounds if draft.is_anchored or draft.is_private else None,
        requires_rounds=draft.is_private and bool(_key_asking_for_rounds(scenario)),
        compares_sites=draft.compares_sites,
        code_version=scenario.run.code_version,
    )


def resolve_topic_plan(scenario: TopicTables) -> TopicPlan:
    """Return the plan of a topic scenario. Its clients sample nothing: only the server does."""
    draft = _Draft(scenario)
    check_scenario_entries(draft.privacy)
    _choose_documents(draft)
    shared = draft.shared_settings()
    topics = scenario.topics
    if topics.queries_words:
        settings = {"name": "word-queries", "sums_words": draft.privacy.secure_aggregation}
    else:
        queries = distinct_queries(parse_topic_methods(scenario.method))
        settings = {"name": "document-queries", "queries": queries, "rounds": shared["rounds"]}
    algorithm = ALGORITHMS.parse({**settings, "topics": topics}, "topics")
    return TopicPlan(**shared, algorithm=algorithm, topics=topics, sampling=None)


def _choose_for_custom(draft: _Draft[ClassificationTables], algorithm: Algorithm) -> None:
    """Plan a custom algorithm, whose clients serve only its steps and any generator's statistic."""
    draft.set("rounds", None)  # Even an empty table would mean consensus rounds.
    draft.set("student", draft.tables.main_model)
    if algorithm.has_queries:
        _choose_transfer_set(draft)
    if draft.privacy.needs_selection:
        draft.set("privacy.mechanism", MechanismSpec(name="gaussian"))
        reason = "no other mechanism protects the steps of an algorithm"
        draft.choices.append(Choice("privacy.mechanism", "gaussian", reason, "privacy.epsilon"))
    privacy = draft.privacy
    if privacy.override and "mechanism" not in privacy.model_fields_set:
        noisy_sums = {"mechanism": MechanismSpec(name="gaussian")}
        overrides = [
            table.model_copy(update=noisy_sums) if table.epsilon and not table.mechanism else table
            for table in privacy.override
        ]
        draft.set("privacy.override", tuple(overrides))
    _choose_cell_repair(draft)
    if algorithm.has_student:
        _choose_client_evaluation(draft)
        _choose_baselines(draft)
    else:
        draft.trains_baselines = False


def _choose_transfer_set(draft: _Draft[ClassificationTables]) -> None:
    """Without public data, generate the transfer set from the clients' statistics."""
    tables = draft.tables
    data = tables.data
    transfer = data.transfer
    if transfer.from_ is None and (transfer.source or not data.labeled):
        draft.set("data.transfer.from_", "train")  # the only split of those samples
    if draft.tables.data.transfer.from_ not in (None, "synthetic"):
        return
    kind = choose_generator(data, tables.teacher, tables.student, draft.privacy)
    if transfer.from_ is None:
        reason = (
            "statistics select from the pool" if transfer.pool else "no public samples are given"
        )
        draft.choose("data.transfer.from_", "synthetic", reason)
    if kind is not None:
        draft.release(*([WORDS] if kind.needs_vocabulary else []), kind.statistic)
        if transfer.generator is None:
            reason = f"it is the first that suits {input_type(data, tables.student)!r} inputs"
            draft.choose("data.transfer.generator", kind.name, f"{reason} and these models")
    elif transfer.from_ is None and data.has_source:
        raise ScenarioError(
            "These inputs have no generator, so $key must say where the transfer set is from.",
            key="data.transfer.from",
            code="missing_key",
            hint="Provide public samples in `data.transfer.source`, or set it to 'train' to treat "
            "`data.transfer.max_samples` training samples as public. Text pairs need real samples, "
            "as do images without a frozen backbone and fine-tuning under DP.",
        )


def _check_listed_statistics(draft: _Draft[ClassificationTables]) -> None:
    """Refuse the statistics of another generator, which would describe the same data again."""
    transfer = draft.tables.data.transfer
    kind = GENERATORS.find(transfer.generator or "") if transfer.from_ == "synthetic" else None
    for spec in draft.privacy.statistics:
        owner = spec.resolve().generator
        is_foreign = owner is not None and owner.has_sampler and owner is not kind
        if is_foreign or (spec.name == WORDS and not (kind and kind.needs_vocabulary)):
            raise ScenarioError(
                "$key lists $value, but the transfer set is not generated from it.",
                key="privacy.statistics",
                value=spec.name,
                code="conflict",
                hint="Remove it. A generator adds its own statistics.",
            )


def _choose_mechanism(draft: _Draft[ClassificationTables]) -> None:
    """Select the mechanism for a budget."""
    privacy = draft.privacy
    if not privacy.needs_selection:
        return
    teacher = draft.tables.teacher.settings
    is_head = teacher["model"] in ("bow", "encoder", "backbone") and not teacher.get("fine_tune")
    own = {
        "privacy.override": any(override.mechanism for override in privacy.override),
        "privacy.allow": not privacy.allows("noisy_statistics", deployed=False),
        "privacy.allowed_mechanisms": "gaussian" not in privacy.allowed_mechanisms,
        "privacy.statistics_only": privacy.statistics_only is False,
    }
    ruling_out = [*keys_ruling_out(features.NO_TEACHERS, draft.tables), *filter(own.get, own)]
    name = "gaussian"
    if privacy.unit == "client":
        reason = "no other mechanism gives client-level DP"
    elif privacy.generator_statistic:
        reason = "there is no public data, so the queries come from noisy statistics"
    elif privacy.statistics or privacy.statistics_only:
        reason = "no other mechanism protects statistics"
    elif ruling_out:
        name = "dp-sgd"
        reason = f"`{ruling_out[0]}` rules out class prototypes"
    elif teacher["model"] == "sklearn":
        reason = "DP-SGD cannot train an estimator, and noisy class sums beat 'pate'"
    elif privacy.secure_aggregation and (is_head or teacher["model"] == "mlp"):
        reason = "secure aggregation lets the clients share its noise"
    elif is_head and not teacher.get("hidden_size"):
        reason = "noisy class sums suit a linear model on frozen features"
    else:
        name = "dp-sgd"
        reason = "the teacher is not a linear model on frozen features"
    draft.set("privacy.mechanism", MechanismSpec(name=name))
    draft.choices.append(Choice("privacy.mechanism", name, reason, "privacy.epsilon"))


def _choose_statistics_cost(draft: _Draft[ClassificationTables]) -> None:
    """Let one round of DP teachers share their budget with the statistics behind their queries."""
    privacy = draft.privacy
    mechanism = privacy.mechanism.resolve()
    if not isinstance(mechanism, SharesBudget):
        return
    key = "privacy.mechanism.statistics_cost"
    rounds = draft.tables.rounds
    is_one_shot = not privacy.statistics_only and (rounds is None or rounds.count == 1)
    if not (privacy.generator_statistic and is_one_shot):
        if mechanism.statistics_cost:
            message = "$key needs synthetic queries and one round of teachers."
            raise ScenarioError(message, key=key, code="conflict", hint="Remove it.")
    elif "statistics_cost" not in mechanism.model_fields_set:
        cost = mechanism.with_noise(1).teacher_event(draft.tables.data.transfer.num_sampled).count
        shared = mechanism.model_copy(update={"statistics_cost": cost})
        draft.set("privacy.mechanism", MechanismSpec.from_mechanism(shared))
        reason = "the statistics behind the queries get half of the budget"
        draft.choices.append(Choice(key, cost, reason))


def _choose_teachers(draft: _Draft[ClassificationTables]) -> None:
    """Decide whether the generator's classifier replaces the teachers."""
    transfer = draft.tables.data.transfer
    lacks_statistic = sends_only_statistics(draft.privacy) and draft.privacy.generator is None
    if (draft.privacy.statistics_only or lacks_statistic) and transfer.from_ not in SAMPLED_ORIGINS:
        draft.release(CLASS_SUMS)
    kind = draft.privacy.generator
    if kind is not None and sends_only_statistics(draft.privacy) and not draft.is_private:
        reason = f"students learn from the classifier of the {kind.statistic!r} alone"
        draft.choices.append(Choice("teachers", "are not trained", reason))


def _choose_instance_weights(draft: _Draft[ClassificationTables]) -> None:
    """Sites choose rows from the schema to send no statistics, so also omit class counts."""
    tables = draft.tables
    is_default = "instance_weights" not in tables.aggregation.model_fields_set
    if tables.data.transfer.from_ == "schema" and is_default:
        reason = "they include class counts, and rows from the schema need no statistics"
        draft.choose("aggregation.instance_weights", "none", reason, "data.transfer.from")


def _key_asking_for_rounds(tables: ClassificationTables) -> str:
    """Return the key with which a scenario rules out learning from the statistics alone, or ""."""
    rounds = tables.rounds
    if tables.privacy is not None and tables.privacy.statistics_only is False:
        return "privacy.statistics_only"
    if rounds is not None and rounds.protocol == "votes":
        return "rounds.protocol"
    if rounds is not None and rounds.bounded:
        return "rounds.bounded"
    if rounds is not None and rounds.count > 1 and "count" in rounds.model_fields_set:
        return "rounds.count"
    methods = enumerate(parse_methods(tables.method))
    return next((f"method.{i}.name" for i, m in methods if m.requirements.follow_ups), "")


def _choose_private_rounds(draft: _Draft[ClassificationTables]) -> None:
    """Under DP and without public data, let private votes share the budget of the statistics."""
    tables = draft.tables
    rounds = tables.rounds or RoundsTable()
    if not draft.privacy.has_noisy_generator or draft.privacy.statistics_only:
        return
    cause = _key_asking_for_rounds(tables)
    is_one_round = rounds.count == 1 and not cause
    if is_one_round or rounds.protocol:
        return
    ruling_out = [] if cause else keys_ruling_out(features.PRIVATE_ROUNDS, tables)
    if ruling_out:
        reason = f"`{ruling_out[0]}` rules out private votes"
        draft.choices.append(Choice("the whole budget", "goes to the statistics", reason))
        return
    draft.set("rounds", rounds)
    reason = "votes can share the budget, if it is large enough for the clients' declared sizes"
    if cause:
        reason = f"`{cause}` asks for rounds under DP"
    draft.choose("rounds.protocol", "votes", reason, cause)


def _choose_published_protocol(draft: _Draft[ClassificationTables]) -> None:
    """Give a method that is named after a paper its plain average and, if possible, its rounds."""
    tables = draft.tables
    paper = PAPERS.get(tables.method[0].name)
    if paper is None or sends_only_statistics(draft.privacy):
        return
    written = set(tables.aggregation.model_fields_set)
    if "prior_strength" in written:
        written.add("prior_correction")
    for key, value in PLAIN_AVERAGE.items():
        if key not in written:
            draft.choose(f"aggregation.{key}", value, f"{paper} take a plain average")
    if tables.rounds is not None:
        return
    can_learn = any(is_trainable(model.model) for model in _teacher_tables(tables.teacher).values())
    # DP teachers can only share their budget with a generator's statistics in one round.
    shares_budget = draft.privacy.uses_dp and draft.privacy.generator_statistic
    rounds = RoundsTable(protocol="consensus")
    proposed = tables.model_copy(update={"rounds": rounds})
    ruling_out = keys_ruling_out(features.ROUNDS, proposed)
    if draft.privacy.secure_aggregation:
        ruling_out += keys_ruling_out(features.SECURE_ROUNDS, proposed)
    if can_learn and tables.data.labeled and not (shares_budget or ruling_out):
        draft.set("rounds", rounds)
        draft.choose("rounds.protocol", "consensus", f"{paper} run several rounds")


def _choose_rounds(draft: _Draft[ClassificationTables]) -> None:
    """Run anchored rounds if nothing rules them out, and else one round or those on a consensus."""
    tables = draft.tables
    rounds = tables.rounds or RoundsTable()
    asks_for_several = tables.rounds is not None and rounds.count > 1
    if rounds.protocol or (sends_only_statistics(draft.privacy) and not asks_for_several):
        return
    obstacle = _obstacle_to_anchoring(tables)
    if asks_for_several and obstacle:
        draft.choose("rounds.protocol", "consensus", obstacle, "rounds.count")
        return
    if not (obstacle or tables.data.labeled):
        obstacle = "`data.labeled` is false"
    if obstacle and not asks_for_several:
        draft.choices.append(Choice("teachers", "predict once, without validation", obstacle))
        return
    if tables.rounds is None and not any(_anchoring_by_table(tables.teacher).values()):
        reason = f"each teacher is {_CANNOT_ANCHOR}"
        rounds = RoundsTable(count=1)
        draft.choices.append(Choice("rounds.count", 1, reason))
    draft.set("rounds", rounds)
    reason = f"up to {rounds.count} rounds can correct the student's errors"
    if rounds.count == 1:
        reason = "the clients' held-out loss can calibrate the student of one round"
    draft.choose("rounds.protocol", "anchored", reason, "rounds.count")
    if rounds.count > 1 and (key := _key_for_independent_teachers(tables)):
        reason = f"`{key}` needs them"
        draft.choices.append(Choice("independent teachers", "predict in the first round", reason))


def _obstacle_to_anchoring(tables: ClassificationTables) -> str:
    """Return the reason that clients cannot or should not receive students, or ""."""
    method = tables.method[0].name
    if method in PAPERS:
        return f"{method!r} is published with independent teachers"
    # Weights that do not suit the rounds are refused, since they ask for no other protocol.
    ruling_out = [
        k for k in keys_ruling_out(features.ANCHORED, tables) if not k.endswith(".weights")
    ]
    return f"`{ruling_out[0]}` rules out anchored rounds" if ruling_out else ""


def _key_for_independent_teachers(tables: ClassificationTables) -> str:
    """Return a setting that only independent teachers read, or ""."""
    method = parse_methods(tables.method)[0]
    # A default or a cap on the weights means the same in anchored rounds. A robust rule does not
    # start from the statistics, which one client can falsify.
    aggregation = tables.aggregation.for_method(method.aggregation)
    changed = aggregation.model_dump(exclude_defaults=True, exclude={"max_client_weight"})
    is_set = {
        **{f"aggregation.{key}": True for key in changed},
        **{f"teacher.{key}": key in tables.teacher.settings for key in ("loss", "num_subclasses")},
        "method.0.name": bool(method.requirements.follow_ups),
        "method.0.weights": method.weights == "bias",
        "method.0.normalize_weights": not method.normalize_weights,
    }
    return next(filter(is_set.get, is_set), "")


def _teacher_tables(teacher: TeacherSpec) -> dict[str, ModelSpec]:
    """Return the model of ``[teacher]``, and of each override, by its key."""
    tables = {"teacher": teacher.settings}
    for index, override in enumerate(teacher.override):
        tables[f"teacher.override.{index}"] = teacher.settings | override.settings
    return {key: ModelSpec(**settings) for key, settings in tables.items()}


def _anchoring_by_table(teacher: TeacherSpec) -> dict[str, bool]:
    """Return whether the model of each of those tables can be anchored."""
    return {key: can_anchor(model, key) for key, model in _teacher_tables(teacher).items()}


def _explain_one_round_teachers(draft: _Draft[ClassificationTables]) -> None:
    """Name the simulated teachers that cannot take part in a run's anchored rounds."""
    tables = draft.tables
    if not draft.has_anchored_rounds or tables.run.backend == "remote":
        return
    for key, anchors in _anchoring_by_table(tables.teacher).items():
        if not anchors:
            reason = f"the model in `{key}` is {_CANNOT_ANCHOR}"
            draft.choices.append(Choice("some teachers", "predict once", reason))


def _choose_bound(draft: _Draft[ClassificationTables]) -> None:
    """Bound rounds and validation if the user distrusts the clients. Jobs must choose."""
    tables = draft.tables
    rounds = tables.rounds
    if rounds is None or not draft.is_anchored:
        return
    if rounds.bounded is not None or draft.privacy.secure_aggregation:
        return
    if tables.aggregation.robust != "none":
        draft.choose("rounds.bounded", True, "one client could otherwise undo `aggregation.robust`")
    elif draft.has_anchored_rounds:
        reason = "simulated clients are trusted; without the bound, one can plant a backdoor"
        draft.choose("rounds.bounded", False, reason)


def _explain_teacher_schedule(draft: _Draft[ClassificationTables]) -> None:
    """Say if keys for independent teachers are set, since anchored ones do not read them."""
    keys = [key for key in ("epochs", "patience") if key in draft.tables.teacher.settings]
    if keys and draft.has_anchored_rounds:
        reason = f"`teacher.{keys[0]}` is for independent ones; `teacher.max_steps` changes both"
        draft.choices.append(Choice("anchored teachers", "take a fixed number of steps", reason))


def _explain_defenses(draft: _Draft[ClassificationTables]) -> None:
    """Say what secure aggregation and limits on clients change beyond what they were asked for."""
    privacy = draft.privacy
    aggregation = draft.tables.aggregation
    if privacy.secure_aggregation:
        reason = "they need each client's own replies, which secure aggregation hides"
        draft.choices.append(Choice("defenses against dishonest clients", "are off", reason))
    is_limited = aggregation.robust != "none" or aggregation.max_client_weight < 1
    if is_limited and privacy.generator and not sends_only_statistics(privacy):
        condition = " if the cap binds" if aggregation.robust == "none" else ""
        effect = f"ignores the statistics{condition}"
        draft.choices.append(Choice("calibration", effect, "they count every client in full"))


def _choose_client_evaluation(draft: _Draft[ClassificationTables]) -> None:
    """A deployment without a test set gets its metrics from the clients, if that is possible."""
    tables = draft.tables
    is_open = "evaluate_student" not in tables.clients.model_fields_set
    is_needed = tables.run.backend == "remote" and not tables.data.has_test_set
    if not (is_open and is_needed):
        return
    if not keys_ruling_out(features.CLIENT_EVALUATION, tables, deployed=True):
        draft.choose("clients.evaluate_student", True, "the server has no test set")


def _choose_cell_repair(draft: _Draft[ClassificationTables]) -> None:
    """Under DP, simulated clients repair invalid table cells, like deployed ones."""
    data = draft.tables.data
    has_cells = data.schema_ or input_type(data, draft.tables.student) == "table"
    if has_cells and data.on_bad_cells is None and draft.privacy.uses_dp:
        reason = "under DP, an error must not depend on one record"
        draft.choose("data.on_bad_cells", "repair", reason, "privacy.epsilon")


def _choose_baselines(draft: _Draft[ClassificationTables]) -> None:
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
        draft.choices.append(Choice("supervised baselines", "are skipped", reason))
    has_deep_teacher = any(map(is_deep, _teacher_tables(tables.teacher).values()))
    if has_sites and has_deep_teacher and not is_requested:
        draft.compares_sites = False
        draft.choices.append(Choice("the sites' own models", "are skipped", reason))


def _choose_documents(draft: _Draft[TopicTables]) -> None:
    """Declare the statistics of word queries, and treat no document as public by default."""
    topics = draft.tables.topics
    data = draft.tables.data
    if topics.queries_words:
        masks_words = draft.privacy.secure_aggregation and topics.vocabulary.strategy != "public"
        draft.release(*(TOPIC_STATISTICS if masks_words else (WORD_ANSWERS,)))
    if data.transfer.from_ is not None:
        return
    # Only a deployment can lack a test set. Its source then serves no other purpose.
    takes_documents = (topics.public_fraction or not data.has_test_set) and data.has_source
    if takes_documents or not topics.queries_words:
        draft.choose("data.transfer.from_", "train", "these settings need public documents")
    else:
        draft.choose("data.transfer.from_", "synthetic", "word queries need no public document")


def _built_in_algorithm(draft: _Draft[ClassificationTables]) -> Algorithm:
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
            starts_independent=bool(_key_for_independent_teachers(tables)),
            equal_share=None if by_size else 1 / num_teachers,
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


def _teacher_requests(draft: _Draft[ClassificationTables]) -> TeacherRequests:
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


def _private_votes(draft: _Draft[ClassificationTables]) -> PrivateVotes:
    tables = draft.tables
    assert tables.rounds is not None
    kind = draft.privacy.generator
    has_embeddings = kind is not None and kind.reads_features
    on_words = input_type(tables.data, tables.student) == "text" and not has_embeddings
    return PrivateVotes(rounds=tables.rounds, on_words=on_words)


def _sampling(draft: _Draft[ClassificationTables]) -> Sampling | None:
    tables = draft.tables
    transfer = tables.data.transfer
    if not transfer.is_sampled:
        return None
    statistic = draft.privacy.generator_statistic
    kind = draft.privacy.generator
    encoder = frozen_encoder(tables.student) if kind and kind.reads_features else None
    return Sampling(transfer.num_sampled, statistic, encoder if statistic else None)


# Each step may depend on the choices of those before it.
_CLASSIFICATION_STEPS: tuple[Callable[[_Draft[ClassificationTables]], None], ...] = (
    _choose_transfer_set,
    _check_listed_statistics,
    _choose_mechanism,
    _choose_statistics_cost,
    _choose_private_rounds,
    _choose_published_protocol,
    _choose_rounds,
    _explain_one_round_teachers,
    _choose_bound,
    _explain_teacher_schedule,
    _choose_teachers,
    _choose_instance_weights,
    _explain_defenses,
    _choose_client_evaluation,
    _choose_cell_repair,
    _choose_baselines,
)
