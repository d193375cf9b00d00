"""Refuse the settings that none of a scenario's built-in algorithms would read."""

from __future__ import annotations

from collections.abc import Iterator

from fedkd.app.scenario.compatibility.base import match_keys
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.errors import ScenarioError
from fedkd.federation.plan import Plan
from fedkd.methods import needs_bias, parse_methods

_SEVERAL_ROUNDS_KEYS = (
    *("rounds.clients_per_round", "rounds.client_fraction", "rounds.samples_per_round"),
    *("rounds.digest_epochs", "rounds.revisit_epochs", "rounds.patience"),
)
# In every protocol, the sites' own models read the other keys of `[teacher]`, such as `epochs`.
_TEACHER_KEYS = ("teacher.loss", "teacher.num_subclasses", "release.encoding", "release.top_k")
_WEIGHTING_KEYS = ("weights", "normalize_weights")
_BIAS_KEYS = ("release.bias_estimator", "release.num_bias_inputs")
_NO_TEACHERS = "the clients send statistics or votes, and no teacher's predictions"


def check_settings_are_used(scenario: AnyScenario) -> None:
    """Raise :class:`ScenarioError` for each setting that is written, but has no effect on any row.

    A key that only restates its default asks for nothing, and is accepted.
    """
    if not isinstance(scenario, Scenario) or scenario.algorithm:  # See `parse_algorithm`.
        return
    first, *others = (_unread_keys(experiment.plan) for experiment in scenario.experiments)
    reasons = {key: text for key, text in first.items() if all(key in other for other in others)}
    reasons |= dict.fromkeys(_unread_weights(scenario), _NO_TEACHERS)
    reasons |= _unread_knot_keys(scenario)
    written = scenario.model_dump(by_alias=True, exclude_unset=True, exclude_defaults=True)
    errors = [
        ScenarioError(
            f"$key = $value has no effect, since {reason}.",
            key=use.key,
            value=use.value,
            code="unused_key",
            hint="Remove it.",
        )
        for key, reason in reasons.items()
        for use in match_keys(written, key.split("."), ())
        if (key, use.value) != ("rounds.bounded", False)  # That is true of any other protocol.
    ]
    if errors:
        raise ScenarioError.from_errors(errors)


def _unread_keys(plan: Plan) -> dict[str, str]:
    """Return the keys that one experiment never reads, each with the reason."""
    reasons: dict[str, str] = {}
    methods = parse_methods(plan.method)
    if (plan.student_rounds or plan.rounds).count == 1:
        reasons |= dict.fromkeys(_SEVERAL_ROUNDS_KEYS, "the clients predict only once")
    if plan.student_rounds is None:
        reasons["rounds.bounded"] = f"the protocol is {plan.algorithm.name!r}, not 'anchored'"
    if plan.release.encoding != "top-k":
        reasons["release.top_k"] = f"`release.encoding` is {plan.release.encoding!r}, not 'top-k'"
    if not plan.has_teachers:
        reasons |= dict.fromkeys(_TEACHER_KEYS, _NO_TEACHERS)
    if not needs_bias(methods):
        reasons |= dict.fromkeys(_BIAS_KEYS, "no method has `weights = 'bias'`")
    if all(plan.aggregation.for_method(m.aggregation).prior_correction == "none" for m in methods):
        reasons["aggregation.prior_strength"] = "`prior_correction` is 'none'"
    return reasons


def _unread_weights(scenario: Scenario) -> Iterator[str]:
    """Yield the keys with which a method weights teachers that its experiment does not have."""
    for experiment in scenario.experiments:
        if experiment.plan.has_teachers or (scenario.server and scenario.server.use_as_teacher):
            continue
        for spec, method in zip(experiment.method, parse_methods(experiment.method), strict=True):
            for key in method.model_dump(include=set(_WEIGHTING_KEYS), exclude_defaults=True):
                yield f"method.{scenario.method.index(spec)}.{key}"


def _unread_knot_keys(scenario: Scenario) -> Iterator[tuple[str, str]]:
    """Yield the keys that KNOT's objective or solver never reads, each with the reason."""
    for index, method in enumerate(parse_methods(scenario.method)):
        if method.name != "knot":
            continue
        changed = method.model_dump(exclude_defaults=True)
        reasons: dict[str, str] = {}
        if changed.get("solver") == "pot":
            reasons |= dict.fromkeys(("relative_reg", "max_iter"), "the solver 'pot' is exact")
        if changed.get("objective") == "barycenter":
            reason = "the loss of the objective 'barycenter' is cross-entropy alone"
            reasons |= dict.fromkeys(("ce_weight", "max_iter"), reason)
        for key, reason in reasons.items():
            if changed.get(key):  # A `ce_weight` of 0 is that objective's default.
                yield f"method.{index}.{key}", reason
