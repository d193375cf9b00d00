"""Functions that find the settings with which a scenario turns a feature on."""

from collections.abc import Callable, Iterator
from typing import Any

from fedkd.app.scenario.compatibility.base import Finder, Settings, Use
from fedkd.app.scenario.generators import input_type
from fedkd.app.scenario.sections import ClassificationTables
from fedkd.data.server_config import ServerConfig
from fedkd.federation.privacy.config import (
    NO_MECHANISM,
    PrivacyPolicy,
    StatisticSpec,
    get_mechanism,
    sends_only_statistics,
)
from fedkd.federation.privacy.mechanisms import Mechanism
from fedkd.federation.privacy.mechanisms.base import SharesBudget
from fedkd.federation.privacy.secure_aggregation.terms import (
    MIN_CLIENTS,
    max_spare_clients,
    plan_tolerance,
)
from fedkd.federation.privacy.secure_aggregation.weighting import client_prior_strength
from fedkd.federation.releases import CLASS_SUMS
from fedkd.federation.releases.steps import StatisticSums
from fedkd.methods import Method
from fedkd.models import is_pretrained
from fedkd.models.spec import teacher_tables


def keys(
    *patterns: str,
    where: Callable[[Any], object] = bool,
    given: Callable[[Settings], object] = lambda _: True,
) -> Finder:
    """Find the keys whose value satisfies ``where``, in scenarios that satisfy ``given``."""

    def find(settings: Settings) -> Iterator[Use]:
        if given(settings):
            uses = (use for pattern in patterns for use in settings.match(pattern))
            yield from (use for use in uses if where(use.value))

    return find


def tables(*names: str) -> Finder:
    """Find the tables, or lists of tables, that are present. Their contents are not shown."""
    return lambda settings: (Use(name, "[...]") for name in names if settings.get(name))


def methods(where: Callable[[Method], object], key: str = "name") -> Finder:
    """Find the methods that satisfy ``where``, and blame their setting ``key``."""

    def find(settings: Settings) -> Iterator[Use]:
        for index, method in enumerate(settings.methods):
            if not where(method):
                continue
            if settings.algorithm.fixed_method:  # The user has not written the method.
                yield Use("algorithm.name", settings.algorithm.name, index)
            else:
                yield Use(f"method.{index}.{key}", method.model_dump()[key], index)

    return find


def aggregation(key: str, where: Callable[[Any], object]) -> Finder:
    """Find an ``[aggregation]`` option, once for each method that uses it."""

    def find(settings: Settings) -> Iterator[Use]:
        shared = settings.aggregation.model_dump()
        for index, method in enumerate(settings.methods):
            own = method.aggregation.model_dump(exclude_none=True) if method.aggregation else {}
            table, values = (f"method.{index}.", own) if key in own else ("", shared)
            if where(values[key]):
                yield Use(f"{table}aggregation.{key}", values[key], index)

    return find


def mechanisms(where: Callable[[Mechanism], object], *, if_needed: bool = False) -> Finder:
    """Find the privacy mechanisms that satisfy ``where``.

    With ``if_needed``, skip those whose clients the quorum can spare. These clients refuse the
    requests that their mechanism does not cover, and the run continues without them.
    """

    def find(settings: Settings) -> Iterator[Use]:
        privacy, clients = settings.privacy, settings.scenario.clients
        specs = [
            (f"privacy.override.{index}", table.mechanism, len(table.clients))
            for index, table in enumerate(privacy.override)
            if table.mechanism
        ]
        num_default = max(0, clients.count - sum(count for *_, count in specs))
        specs.insert(0, ("privacy", privacy.mechanism or NO_MECHANISM, num_default))
        found = [(path, spec, count) for path, spec, count in specs if where(spec.resolve())]
        num_spare = clients.count - (clients.quorum or clients.count)
        can_spare = if_needed and sum(n for *_, n in found) <= num_spare
        if not can_spare:
            yield from (Use(f"{path}.mechanism", spec.name) for path, spec, _ in found)

    return find


def client_level_dp(settings: Settings) -> Iterator[Use]:
    """Find the unit that makes DP client-level, or else the mechanisms that have it by default."""
    if settings.privacy.unit != "client":
        yield from mechanisms(lambda mechanism: mechanism.unit == "client")(settings)
    elif list(mechanisms(lambda mechanism: mechanism.unit)(settings)):
        yield Use("privacy.unit", "client")


def deviating_overrides(settings: Settings) -> Iterator[Use]:
    """Find the overrides that send statistics while the others send predictions, or the reverse."""
    privacy = settings.privacy
    for spec in filter(None, (table.mechanism for table in privacy.override)):
        own = PrivacyPolicy(mechanism=spec, statistics=_listed_statistics(privacy))
        if sends_only_statistics(own) != sends_only_statistics(privacy):
            yield Use("privacy.override", spec.name)


def without_teachers(settings: Settings) -> Iterator[Use]:
    """Find the key that makes the clients release statistics instead of predictions."""
    privacy = settings.privacy
    if privacy.statistics_only:
        yield Use("privacy.statistics_only", True)
    elif any(spec.name == CLASS_SUMS for spec in _listed_statistics(privacy)):
        yield Use("privacy.statistics", CLASS_SUMS)
    elif sends_only_statistics(privacy):
        yield Use("privacy.mechanism", get_mechanism(privacy).name)


def unprotected_statistics(settings: Settings) -> Iterator[Use]:
    """Find the mechanisms that the declaration of a released statistic does not list."""
    allowed = StatisticSums.protected_by
    statistics = settings.privacy.released_statistics.values()

    def is_unlisted(mechanism: Mechanism) -> bool:
        is_shared = isinstance(mechanism, SharesBudget) and mechanism.statistics_cost
        if is_shared and settings.privacy.shared_mechanism:
            return False
        return any(mechanism.protection not in allowed & s.protected_by for s in statistics)

    if _listed_statistics(settings.privacy):
        yield from mechanisms(is_unlisted, if_needed=True)(settings)


def masked_confidence_weights(settings: Settings) -> Iterator[Use]:
    """Find the teacher weights that depend on predictions, if the server only sees their sum."""
    if settings.privacy.secure_aggregation:
        find = methods(lambda method: not method.weighting.is_constant, "weights")
        yield from find(settings)


def deployment(settings: Settings) -> Iterator[Use]:
    """Find whether the clients are deployed, which no key has to say."""
    if settings.deployed:
        yield Use("", True)


def disclosing_seeds(settings: Settings) -> Iterator[Use]:
    """Find several seeds, if each makes its own selection of training samples public."""
    scenario = settings.scenario
    transfer = scenario.data.transfer
    is_split = settings.get("data.labeled") is not False
    is_from_train = transfer.from_ == "train" and not settings.get("data.transfer.source")
    if is_split and is_from_train and len(scenario.seeds) > 1:
        yield Use("seeds", list(scenario.seeds))


def missing_test_set(settings: Settings) -> Iterator[Use]:
    """Find the key that leaves a simulation without a test set."""
    data = settings.scenario.data
    is_labeled = settings.get("data.labeled")
    if data.has_source and not (data.has_test_scores or settings.deployed):
        yield Use("data.test_size", data.test_size) if is_labeled else Use("data.labeled", False)


def missing_generator(settings: Settings) -> Iterator[Use]:
    """Find an input type that the requested kind of generator cannot produce."""
    if not isinstance(settings.scenario, ClassificationTables):
        return
    data = settings.scenario.data
    is_possible = bool(settings.privacy.generator_statistic)
    if data.transfer.from_ == "schema":
        is_possible = input_type(data, settings.scenario.main_model) == "table"
    # In a comparison, an algorithm without queries shares the others' `data.transfer`.
    if not is_possible and settings.algorithm.has_queries:
        yield Use("data.input_type" if data.input_type else "", data.input_type)


def fine_tuning_from_labels(settings: Settings) -> Iterator[Use]:
    """Find the first fine-tuned transformer, unless a pretrained teacher brings more than labels.

    A deployed client chooses its own teacher, which may be pretrained, so a job's student alone
    does not count.
    """
    scenario = settings.scenario
    if not isinstance(scenario, ClassificationTables):
        return
    models = teacher_tables(scenario.teacher)
    if any(is_pretrained(spec.model) for spec in models.values()):
        return
    if not settings.deployed:
        models = {"student": scenario.student, **models}
    for key, spec in models.items():
        if spec.model == "transformer" and spec.settings.get("name"):
            yield Use(f"{key}.model", spec.model)
            return


def server_data_outside_rounds(settings: Settings) -> Iterator[Use]:
    """Find the settings with which the server's data cannot act as one more site in the rounds.

    ``warm_start`` and ``calibrate`` count only if they are true. While unset, they apply to a run
    without those rounds.
    """
    for key in ("model_path", "pretrain_teachers", "warm_start", "calibrate"):
        yield from keys(f"server.{key}")(settings)
    yield from keys("server.use_as_teacher", where=lambda teaches: not teaches)(settings)
    algorithm = settings.algorithm
    has_rounds = algorithm.validates_student or algorithm.student_source == "statistics"
    if has_rounds and not algorithm.uses_server_site:
        yield from tables("server")(settings)


def warm_start(settings: Settings) -> Iterator[Use]:
    """Find a ``[server]`` table that does not turn the warm start off."""
    if settings.algorithm.student_source == "statistics":
        return  # Votes never have one, whereas anchored rounds can fall back on it.
    if settings.get("server") and settings.get("server.warm_start") is not False:
        yield Use("server.warm_start", True)


def has_server_samples(settings: Settings) -> bool:
    """Return whether a ``[server]`` table gives the server labeled samples."""
    table = settings.get("server")
    return bool(table) and ServerConfig.model_validate(table).has_samples


def missing_server_source(settings: Settings) -> Iterator[Use]:
    """Find a ``[server]`` table that takes its labeled data from ``data.source``."""
    if has_server_samples(settings) and not settings.get("server.source"):
        yield Use("server.source", None)


def swept_privacy(settings: Settings) -> Iterator[Use]:
    """Find the privacy keys that ``[sweep]`` varies."""
    axes = settings.get("sweep.grid") or ()
    if swept := [key for key in axes if key.partition(".")[0] == "privacy"]:
        yield Use("sweep", swept)


def unreachable_threshold(settings: Settings) -> Iterator[Use]:
    """Find the setting for which a secure sum would need more clients than there are."""
    privacy, count = settings.privacy, settings.scenario.clients.count
    minimum = plan_tolerance(privacy, count).min_survivors
    if count < MIN_CLIENTS:
        yield Use("clients.count", count)
    elif minimum > count and minimum == privacy.min_clients:
        yield Use("privacy.min_clients", minimum)
    elif minimum > count:
        yield Use("privacy.max_colluding", privacy.max_colluding)


def missing_spare_clients(settings: Settings) -> Iterator[Use]:
    """Find a sum with distributed noise that cannot afford to lose its spare clients."""
    privacy = settings.privacy
    is_noisy = privacy.secure_aggregation and get_mechanism(privacy).protection == "noisy-sums"
    num_spare = max_spare_clients(privacy, settings.scenario.clients.count)
    if is_noisy and 0 <= num_spare < privacy.spare_clients:
        yield Use("privacy.spare_clients", privacy.spare_clients)


def local_prior_correction(settings: Settings) -> Iterator[Use]:
    """Find a prior correction that clients apply themselves, before secure aggregation."""
    for method in settings.methods if settings.privacy.secure_aggregation else ():
        config = settings.aggregation.for_method(method.aggregation)
        if strength := client_prior_strength(config, settings.privacy):
            yield Use("aggregation.prior_strength", strength)


def _listed_statistics(privacy: PrivacyPolicy) -> tuple[StatisticSpec, ...]:
    """Leave out the class sums that the plan adds for a mechanism, which is then to blame."""
    is_noisy = get_mechanism(privacy).protection == "noisy-sums"
    specs = privacy.statistics or ()
    return tuple(spec for spec in specs if not (is_noisy and spec.name == CLASS_SUMS))
