"""Refuse the methods, models and settings that an algorithm's declarations rule out."""

from collections.abc import Iterator

from fedkd.app.scenario.algorithm import own_methods, takes_methods
from fedkd.app.scenario.compatibility import features
from fedkd.app.scenario.compatibility.base import Settings, match_keys
from fedkd.app.scenario.sections import ClassificationTables, TopicTables
from fedkd.errors import ScenarioError
from fedkd.federation.algorithm import Algorithm
from fedkd.federation.schedule import Schedule
from fedkd.methods import parse_methods
from fedkd.topics.method import parse_topic_methods

# These change the experiment, so even one of several algorithms may not ignore them.
_TEACHER_KEYS = ("server", "adversary", "privacy.statistics", "privacy.statistics_only")


def check_algorithm_fits(scenario: ClassificationTables, algorithm: Algorithm) -> None:
    """Raise ``ScenarioError`` if one experiment asks for something that its algorithm cannot do."""
    if errors := list(_unsupported_settings(scenario, algorithm)):
        raise ScenarioError.from_errors(errors)
    if algorithm.student_source not in ("teachers", "statistics"):
        _check_methods(scenario, algorithm)


def check_sent_student(scenario: ClassificationTables, schedule: Schedule) -> None:
    """Raise ``ScenarioError`` if an algorithm sends a student that clients cannot rebuild."""
    if schedule.sends_students:
        for use in Settings(scenario, deployed=False).uses(features.LOCAL_STUDENT):
            message = "The algorithm sends the student, but clients cannot rebuild $key = $value."
            hint = "Use a student such as 'mlp' or 'bow'."
            raise ScenarioError(message, key=use.key, value=use.value, code="conflict", hint=hint)


def _check_methods(scenario: ClassificationTables, algorithm: Algorithm) -> None:
    """Require methods that can do without the runtime's teachers."""
    has_each_client = algorithm.student_source == "predictions"
    provided = "predictions" if has_each_client else "soft labels"
    for index, method in enumerate(parse_methods(scenario.method)):
        needs = method.requirements
        if needs.follow_ups or needs.statistics or not needs.one_output_per_class:
            key = "name"
        elif has_each_client:
            key = "weights" if method.weighting.uses_bias else ""
        else:
            key = "name" if needs.predictions == "individual" else ""
        if key:
            choice = "'norm'" if key == "weights" else "a [[method]] such as 'kd' or 'knot'"
            raise ScenarioError(
                f"$key is $value, which needs more than the {provided} of {algorithm.name!r}.",
                key=f"method.{index}.{key}",
                value=method.model_dump()[key],
                code="conflict",
                hint=f"Use {choice}, or an algorithm with `student_source = 'teachers'`.",
            )


def _unsupported_settings(
    scenario: ClassificationTables, algorithm: Algorithm
) -> Iterator[ScenarioError]:
    reasons: dict[str, str] = {}
    if algorithm.student_source not in ("teachers", "statistics"):
        reasons |= dict.fromkeys(_TEACHER_KEYS, "does not use the runtime's teachers")
        if scenario.student.added_encoder:
            reasons["student.encoder"] = "collects no statistics for an encoder's head"
        if not scenario.data.labeled:
            reasons["data.labeled"] = "needs labeled clients"
    if not algorithm.has_student:
        reasons |= dict.fromkeys(("method", "data.cv"), "has no global student")
        reasons.pop("server", None)  # Beside other algorithms, it only sets the same rows aside.
    elif not takes_methods(algorithm) and scenario.method != own_methods(algorithm):
        reasons["method"] = "has its own loss"
    written = scenario.model_dump(by_alias=True, exclude_unset=True)
    for pattern, reason in reasons.items():
        for use in match_keys(written, pattern.split("."), ()):
            if use.value not in ((), {}):  # The Python API leaves empty tables.
                yield ScenarioError(
                    f"$key = $value does not apply, since {algorithm.name!r} {reason}.",
                    key=use.key,
                    value="[...]" if isinstance(use.value, dict | tuple) else use.value,
                    code="unused_key",
                    hint="Remove it. The algorithm's own settings go in [[algorithm]].",
                )


def check_topic_algorithm(scenario: TopicTables, algorithm: Algorithm, *, has_public: bool) -> None:
    """Raise ``ScenarioError`` if a topic scenario lacks what its algorithm or vocabulary needs."""
    topics = scenario.topics
    has_public_words = topics.vocabulary.strategy == "public"
    if not has_public and (algorithm.needs_queries or has_public_words):
        subject = "A public vocabulary" if has_public_words else f"The algorithm {algorithm.name!r}"
        alternative = "`topics.vocabulary.strategy`" if has_public_words else "[topics.teacher]"
        raise ScenarioError(
            f"{subject} needs public documents, but $key is not set.",
            key="data.transfer.source",
            code="missing_key",
            hint="Name a file of public texts there, or set `topics.public_fraction`. To cluster "
            f"without any, remove {alternative} and any [[algorithm]].",
        )
    count = scenario.clients.count
    if topics.centralized and count != 1:
        message = "$key must be 1 when `topics.centralized` is true, got $value."
        raise ScenarioError(message, key="clients.count", value=count)
    for index, method in enumerate(parse_topic_methods(scenario.method)):
        if method.latent_weight and count > 1:
            raise ScenarioError(
                "$key is $value, but the latents of several teachers are different topics.",
                key=f"method.{index}.latent_weight",
                value=method.latent_weight,
                code="conflict",
                hint="Remove it. The 2-Wasserstein term needs a single client.",
            )
