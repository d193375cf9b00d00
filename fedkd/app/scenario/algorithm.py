"""Find the algorithm that a scenario names, and refuse the settings that it would never read."""

from __future__ import annotations

from collections.abc import Iterator

from fedkd._utils.validation import suggest
from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.compatibility import features
from fedkd.app.scenario.compatibility.base import Settings, match_keys
from fedkd.app.scenario.published import PAPERS
from fedkd.app.scenario.tables import ClassificationTables
from fedkd.errors import ScenarioError
from fedkd.federation.algorithm import Algorithm
from fedkd.federation.schedule import Schedule
from fedkd.methods import parse_methods
from fedkd.models.base import SCHEDULE_KEYS

_STUDENT_KEYS = (
    *("method", "student", "baseline", "metrics", "run.baselines", "clients.evaluate_student"),
    *("labels.geometry", "labels.matrix", "labels.encoder", "labels.pos_label"),
)
_BUILT_IN_KEYS = (
    *("rounds", "aggregation", "server", "adversary"),
    *("method.*.weights", "method.*.normalize_weights", "method.*.aggregation"),
    *("privacy.statistics", "privacy.statistics_only"),
    *("release.bias_estimator", "release.num_bias_inputs"),
)
_TRAINING_KEYS = tuple(
    f"{table}.{key}"
    for table in ("teacher", "teacher.override.*")
    for key in (*SCHEDULE_KEYS, "loss", "num_subclasses", "solver", "l2_strength")
)
_QUERY_KEYS = ("data.transfer", "release")


def parse_algorithm(scenario: ClassificationTables) -> Algorithm | None:
    """Return the algorithm in ``[algorithm]``, if there is such a table.

    Raises:
        ScenarioError: If it is not installed or is built in, or if a setting is invalid or would
            have no effect.
    """
    if scenario.algorithm is None:
        return None
    name = scenario.algorithm.name
    kind = ALGORITHMS.find(name)
    if kind is None:
        raise ScenarioError(
            "The algorithm $value in $key is not installed on this machine.",
            key="algorithm.name",
            value=name,
            code="unknown_name",
            suggestion=suggest(name, ALGORITHMS.names()),
            hint="Install a package that has it as a `fedkd.algorithms` entry point, or list its "
            "file in `plugins`: the scenario's in a simulation, or client.toml's on a client.",
        )
    if not kind.is_custom:
        message = "$key is $value, but built-in algorithms and their subclasses cannot be named."
        hint = "Remove [algorithm]. Built-in rounds are configured in [rounds] or [topics]."
        raise ScenarioError(message, key="algorithm.name", value=name, code="built_in", hint=hint)
    algorithm = ALGORITHMS.parse(scenario.algorithm.model_dump(), "algorithm")
    if errors := list(_unusable_settings(scenario, algorithm)):
        raise ScenarioError.from_errors(errors)
    if algorithm.has_student:
        _check_methods(scenario, name)
    return algorithm


def check_sent_student(scenario: ClassificationTables, schedule: Schedule) -> None:
    """Raise ``ScenarioError`` if a custom algorithm sends a student that clients cannot rebuild."""
    if scenario.algorithm and schedule.sends_students:
        for use in Settings(scenario, deployed=False).uses(features.LOCAL_STUDENT):
            message = "The algorithm sends the student, but clients cannot rebuild $key = $value."
            hint = "Use a student such as 'mlp' or 'bow'."
            raise ScenarioError(message, key=use.key, value=use.value, code="conflict", hint=hint)


def _check_methods(scenario: ClassificationTables, name: str) -> None:
    """Require methods that can train a student on soft labels alone."""
    hint = "Use a [[method]] such as 'cross-entropy', 'kd' or 'knot'."
    if not scenario.method:
        message = f"$key is required, since {name!r} trains a student."
        raise ScenarioError(message, key="method", code="missing_key", hint=hint)
    for index, method in enumerate(parse_methods(scenario.method)):
        needs = method.requirements
        reads_clients = needs.predictions == "individual" or needs.follow_ups or needs.statistics
        if reads_clients or method.name in PAPERS or not needs.one_output_per_class:
            message = f"$key is $value, which needs more than the soft labels of {name!r}."
            key = f"method.{index}.name"
            raise ScenarioError(message, key=key, value=method.name, code="conflict", hint=hint)


def _unusable_settings(
    scenario: ClassificationTables, algorithm: Algorithm
) -> Iterator[ScenarioError]:
    reasons = dict.fromkeys(_BUILT_IN_KEYS, "replaces the built-in teachers and rounds")
    if not algorithm.has_student:
        reasons |= dict.fromkeys((*_STUDENT_KEYS, "data.cv"), "has no global student")
        if scenario.method:  # It implies a [student], which the user may not have written.
            del reasons["student"]
    reasons |= dict.fromkeys(_TRAINING_KEYS, "decides how the clients' models are trained")
    if not algorithm.has_queries:
        reasons |= dict.fromkeys(_QUERY_KEYS, "has no queries")
    if not scenario.data.labeled:
        reasons["data.labeled"] = "needs labeled clients"
    written = scenario.model_dump(by_alias=True, exclude_unset=True)
    if scenario.labels.bins and scenario.labels.geometry == "ordinal":
        reasons.pop("labels.geometry", None)  # The bins imply it, so the user cannot remove it.
    if written.get("sweep"):
        message = f"$key does not support custom algorithms, such as {algorithm.name!r}."
        hint = "Run each setting with `fedkd run --set KEY=VALUE`, or call `fedkd.run` in a loop."
        yield ScenarioError(message, key="sweep", code="unused_key", hint=hint)
    for pattern, reason in reasons.items():
        for use in match_keys(written, pattern.split("."), ()):
            if use.value not in ((), {}):  # The Python API leaves empty tables.
                yield ScenarioError(
                    f"$key = $value does not apply, since {algorithm.name!r} {reason}.",
                    key=use.key,
                    value="[...]" if isinstance(use.value, dict | tuple) else use.value,
                    code="unused_key",
                    hint="Remove it. The algorithm's own settings go in [algorithm].",
                )
