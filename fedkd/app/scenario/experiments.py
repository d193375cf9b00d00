"""Divide a scenario into experiments, so that no result depends on another algorithm or method.

An experiment is a scenario with at most one algorithm, and has its own run. Each method gets the
plan of the scenario that lists it alone. Methods share a run only if these plans agree, and the
clients' replies cannot depend on any method.

There is one exception. A small public set is topped up for all experiments or for none, since a
comparison would otherwise credit an algorithm with what its additional queries have gained.
"""

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace

from fedkd._utils.files import slugify
from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.algorithm import own_methods, parse_algorithm, takes_methods
from fedkd.app.scenario.resolve_plan import resolve_plan
from fedkd.app.scenario.sections import BaseScenario, ClassificationTables
from fedkd.config import ExtensibleConfig
from fedkd.errors import FedkdError, Refusals, ScenarioError
from fedkd.federation.algorithm import AlgorithmSpec
from fedkd.federation.plan import Plan
from fedkd.methods import parse_methods
from fedkd.methods.spec import RESERVED_NAMES, MethodSpec

_METHOD_INDEX = re.compile(r"(?<=\bmethod\.)\d+")
_ALGORITHM_KEY = re.compile(r"(?:^|(?<=`))algorithm\.(?=[a-z])")


def split_experiments[TablesT: ClassificationTables](scenario: TablesT) -> tuple[TablesT, ...]:
    """Return a scenario for each algorithm and group of methods, those with a student first.

    The result is empty if the scenario is a single experiment as it stands.

    Raises:
        ScenarioError: If an algorithm or a method is invalid, or has no possible plan.
    """
    experiments: list[TablesT] = []
    for alone in _split_algorithms(scenario):
        with renumber_tables(scenario, alone):
            experiments += _split_methods(alone)
            if alone is not scenario:  # An impossible choice is an error of the whole scenario.
                resolve_plan(experiments[-1])
    if len(experiments) == 1 and experiments[0] is scenario:
        return ()
    if not all(resolve_plan(experiment).tops_up for experiment in experiments):
        experiments = list(map(_without_top_up, experiments))
    return tuple(sorted(experiments, key=lambda experiment: not experiment.method))


def _without_top_up[TablesT: ClassificationTables](experiment: TablesT) -> TablesT:
    """Turn any top-up off in writing, since an experiment is stored and submitted on its own."""
    if not resolve_plan(experiment).tops_up:
        return experiment
    transfer = experiment.data.transfer.model_copy(update={"num_augmented": 0})
    data = experiment.data.model_copy(update={"transfer": transfer})
    return experiment.model_copy(update={"data": data})


def listed_methods(scenario: ClassificationTables) -> tuple[MethodSpec, ...]:
    """Return the method of each student in the results, in the order of the scenario."""
    return tuple(method for alone in _split_algorithms(scenario) for method in alone.method)


def _split_algorithms[TablesT: ClassificationTables](scenario: TablesT) -> list[TablesT]:
    """Return one scenario per algorithm, in which each method has the name of its result."""
    specs = scenario.algorithm
    if not _needs_row_names(scenario):
        return [scenario]
    algorithms = []
    for spec in specs:
        with renumber_tables(scenario, scenario.model_copy(update={"algorithm": (spec,)})):
            algorithms.append(parse_algorithm(spec))
    _check_unique([algorithm.key for algorithm in algorithms])
    prescribed = tuple(method for own in map(own_methods, algorithms) for method in own)
    if not any(map(takes_methods, algorithms)) and scenario.method != prescribed:
        message = "$key does not apply, since each algorithm has its own loss or no student."
        raise ScenarioError(message, key="method", code="unused_key", hint="Remove it.")
    scenarios = []
    for spec, algorithm in zip(specs, algorithms, strict=True):
        tables: dict[str, object] = {"algorithm": (spec,), "method": own_methods(algorithm)}
        if takes_methods(algorithm):
            tables["method"] = _name_students(scenario.method, algorithm.key)
            tables["algorithm"] = (AlgorithmSpec.model_validate(_unnamed(spec)),)
        if not algorithm.has_student and scenario.method and scenario.clients.evaluate_student:
            tables["clients"] = scenario.clients.model_copy(update={"evaluate_student": False})
        scenarios.append(scenario.model_copy(update=tables))
    return scenarios


def _needs_row_names(scenario: ClassificationTables) -> bool:
    """Return whether a scenario's students have yet to be named after their algorithms.

    The exception is a built-in algorithm on its own, such as the default. What varies in such a run
    is the method, so its students keep the names of their methods.
    """
    if has_lone_plugin(scenario):
        return not all("display_name" in method.model_dump() for method in scenario.method)
    specs = scenario.algorithm
    return len(specs) > 1 or any("display_name" in spec.settings for spec in specs)


def has_lone_plugin(scenario: ClassificationTables) -> bool:
    """Return whether a scenario's only algorithm is not built in, and has no ``display_name``."""
    if len(scenario.algorithm) != 1:
        return False
    (spec,) = scenario.algorithm
    is_plugin = spec.name is not None and spec.name not in ALGORITHMS.builtin_paths
    return is_plugin and "display_name" not in spec.settings


def _check_unique(names: Sequence[str]) -> None:
    folders = [slugify(name).lower() for name in names]  # Some file systems ignore the case.
    for index, name in enumerate(names):
        if folders[index] in folders[:index] or RESERVED_NAMES.fullmatch(name):
            raise ScenarioError(
                "The result name $value of $key belongs to an earlier algorithm or a baseline.",
                key=f"algorithm.{index}",
                value=name,
                hint=f"Set a unique name, such as `display_name = 'my-{name}'`.",
            )


def _name_students(methods: Sequence[MethodSpec], algorithm: str) -> tuple[MethodSpec, ...]:
    """Name each student after its algorithm and, if there are several, after its method."""
    names = [f"{algorithm}/{method.key}" for method in parse_methods(methods)]
    return tuple(
        MethodSpec.model_validate(method.model_dump() | {"display_name": name})
        for method, name in zip(methods, names if len(names) > 1 else [algorithm], strict=True)
    )


def _unnamed(table: ExtensibleConfig) -> dict[str, object]:
    return table.model_dump(exclude={"display_name"}, exclude_unset=True)


def _split_methods[TablesT: ClassificationTables](scenario: TablesT) -> tuple[TablesT, ...]:
    """Return a scenario for each group of methods that can share one algorithm's run."""
    if len(scenario.method) < 2:
        return (scenario,)
    parse_methods(scenario.method)  # Names must be unique across the experiments.
    groups: list[tuple[object, list[MethodSpec]]] = []
    plans = []
    with Refusals() as refusals:
        for method in scenario.method:
            alone = with_methods(scenario, [method])
            with refusals.collect(), renumber_tables(scenario, alone):
                plans.append(resolve_plan(alone))
    for method, releases in zip(scenario.method, map(_releases, plans), strict=True):
        peers = next((group for other, group in groups if other == releases), None)
        if peers is None:
            groups.append((releases, [method]))
        else:
            peers.append(method)
    if len(groups) == 1:
        return (scenario,)
    return tuple(with_methods(scenario, methods) for _, methods in groups)


def with_methods[TablesT: ClassificationTables](
    scenario: TablesT, methods: Sequence[MethodSpec]
) -> TablesT:
    """Keep some of a scenario's methods. Clients are only asked to evaluate its first student."""
    clients = scenario.clients
    if clients.evaluate_student and methods[0] != scenario.method[0]:
        clients = clients.model_copy(update={"evaluate_student": False})
    return scenario.model_copy(update={"method": tuple(methods), "clients": clients})


def _releases(plan: Plan) -> object:
    """Return a value that is equal for two methods' plans if one run can serve both."""
    (method,) = plan.methods
    algorithm = plan.algorithm
    # Without teachers, a first student of the method answers its own follow-up queries.
    answers_itself = method.requirements.follow_ups and not plan.has_teachers
    if algorithm.depends_on_method or answers_itself:
        return method.key
    # Follow-up queries come last, and only the method that asked reads their replies. The other
    # two fields only matter to an algorithm that depends on the method.
    teachers = plan.teacher_requests and replace(
        plan.teacher_requests, follow_ups=(), weights_by_size=True, must_be_independent=False
    )
    weighting = (plan.aggregation, plan.instance_weights, plan.secure_sum)
    return algorithm, teachers, plan.privacy, weighting


def position(table: ExtensibleConfig, tables: Sequence[ExtensibleConfig]) -> int | None:
    """Return the index at which the user wrote an experiment's algorithm or method, if at all."""
    for index, other in enumerate(tables):
        if other is table:
            return index
    return next((i for i, other in enumerate(tables) if _unnamed(other) == _unnamed(table)), None)


@contextmanager
def renumber_tables(scenario: BaseScenario, experiment: BaseScenario) -> Iterator[None]:
    """Make errors about an experiment name its algorithm and methods as the scenario lists them."""
    positions = {str(i): position(m, scenario.method) for i, m in enumerate(experiment.method)}

    def method_index(match: re.Match[str]) -> str:
        index = positions.get(match[0])
        return match[0] if index is None else str(index)

    def renumber(text: str) -> str:
        if len(scenario.algorithm) > 1:
            index = position(experiment.algorithm[0], scenario.algorithm)
            text = _ALGORITHM_KEY.sub(f"algorithm.{index}.", text)
        return _METHOD_INDEX.sub(method_index, text)

    try:
        yield
    except FedkdError as error:
        for leaf in error.flatten():
            leaf.message = renumber(leaf.message)
            leaf.key = leaf.key and renumber(leaf.key)
            leaf.hint = leaf.hint and renumber(leaf.hint)
        raise
