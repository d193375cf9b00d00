"""Find the algorithm that a scenario names, and refuse the settings that it would never read."""

from __future__ import annotations

from collections.abc import Iterator

from fedkd._utils.validation import suggest
from fedkd.algorithms import ALGORITHMS
from fedkd.app.scenario.compatibility.base import match_keys
from fedkd.app.scenario.tables import ClassificationTables
from fedkd.errors import ScenarioError
from fedkd.federation.algorithm import Algorithm
from fedkd.models.base import SCHEDULE_KEYS

_STUDENT_KEYS = (
    *("method", "student", "rounds", "aggregation", "server", "baseline", "adversary"),
    *("metrics", "sweep", "run.baselines", "clients.evaluate_student"),
    *("privacy.statistics", "privacy.statistics_only"),
    *("release.bias_estimator", "release.num_bias_inputs"),
    *("labels.override", "labels.geometry", "labels.matrix", "labels.encoder", "labels.pos_label"),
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
        ScenarioError: If it is not installed or has a global student, or if a setting is invalid
            or would have no effect.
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
    if kind.has_student:
        hint = "Plugins cannot train one yet. Train the clients' own models with `site.model`."
        if name in ALGORITHMS.builtin_paths:
            hint = "Remove [algorithm]. Built-in rounds are configured in [rounds] or [topics]."
        message = "$key is $value, but only algorithms without a global student can be named."
        raise ScenarioError(
            message, key="algorithm.name", value=name, code="has_student", hint=hint
        )
    algorithm = ALGORITHMS.parse(scenario.algorithm.model_dump(), "algorithm")
    if errors := list(_unusable_settings(scenario, algorithm)):
        raise ScenarioError.from_errors(errors)
    return algorithm


def _unusable_settings(
    scenario: ClassificationTables, algorithm: Algorithm
) -> Iterator[ScenarioError]:
    reasons = dict.fromkeys(_STUDENT_KEYS, "has no global student")
    reasons |= dict.fromkeys(_TRAINING_KEYS, "decides how the clients' models are trained")
    if not algorithm.needs_queries:
        reasons |= dict.fromkeys(_QUERY_KEYS, "has no queries")
    if not scenario.data.labeled:
        reasons["data.labeled"] = "needs labeled clients"
    written = scenario.model_dump(by_alias=True, exclude_unset=True)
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
