"""Validate the settings for multi-round co-distillation and teacher pretraining."""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.app.scenario.config import Scenario
from fedkd.errors import DataError, ScenarioError
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.federation.rounds import RoundsConfig
from fedkd.methods.base import Method
from fedkd.models import is_trainable


def check_rounds(scenario: Scenario, methods: Sequence[Method]) -> None:
    """Raise :class:`ScenarioError` for settings that are incompatible with multiple rounds."""
    rounds, server = scenario.rounds, scenario.server
    if rounds is None or rounds.count == 1:
        return
    rounds.check_quorum(scenario.clients.count, scenario.clients.quorum)
    for index, method in enumerate(methods):
        if method.requirements.follow_ups or not method.requirements.one_output_per_class:
            raise ScenarioError(
                "$key = $value does not support multiple rounds.",
                key=f"method.{index}.name",
                value=method.name,
                hint="Use a method that only needs class probabilities, such as 'cross-entropy'.",
            )
    _check_extra_training(scenario, "multiple rounds")
    _check_early_stopping(scenario, rounds)
    if server is not None and rounds.samples_per_round is not None and server.use_as_teacher:
        message = "$key does not support a server teacher. Set `server.use_as_teacher = false`."
        raise ScenarioError(message, key="rounds.samples_per_round", value=rounds.samples_per_round)
    if scenario.privacy is not None and scenario.privacy.secure_aggregation:
        _check_secure_rounds(scenario, rounds, scenario.privacy)


def _check_secure_rounds(scenario: Scenario, rounds: RoundsConfig, privacy: PrivacyConfig) -> None:
    """Require that the same clients all train on the same consensus in every round."""
    count, teacher = scenario.clients.count, scenario.teacher
    consents = [privacy.allow_codistillation, *(o.allow_codistillation for o in privacy.override)]
    models = [table.model for table in (teacher, *teacher.override) if table.model]
    frozen = [model for model in models if not is_trainable(model)]
    for key, value, is_refused in (
        ("rounds.client_fraction", rounds.client_fraction, rounds.num_sampled(count) < count),
        ("rounds.consensus", rounds.consensus, rounds.consensus != "shared"),
        ("privacy.allow_codistillation", False, False in consents),
        ("teacher.model", frozen and frozen[0], bool(frozen)),
    ):
        if is_refused:
            message = "$key cannot be $value: all clients of a secure sum must train alike."
            raise ScenarioError(message, key=key, value=value, hint="Change it or use one round.")


def check_samples_per_round(rounds: RoundsConfig | None, num_transfer: int) -> None:
    """Raise :class:`DataError` if the transfer set is too small to give each round new samples."""
    if rounds is None or rounds.samples_per_round is None:
        return
    if rounds.count * rounds.num_queries(num_transfer) > num_transfer:
        limit = num_transfer // rounds.count
        raise DataError(
            f"$key is $value, but {rounds.count} rounds share {num_transfer} transfer samples.",
            key="rounds.samples_per_round",
            value=rounds.samples_per_round,
            hint=f"Set it to at most {limit}." if limit else "Use fewer rounds.",
        )


def check_pretraining(scenario: Scenario) -> None:
    """Raise :class:`ScenarioError` if teachers cannot be pretrained on the server's data."""
    if scenario.server is None or not scenario.server.pretrain_teachers:
        return
    if scenario.server.model_path is not None:
        raise ScenarioError(
            "$key needs training data, but with `server.model_path` the server's data is only used "
            "for validation. Remove one of the two keys.",
            key="server.pretrain_teachers",
            value=True,
        )
    _check_extra_training(scenario, "teacher pretraining")


def _check_early_stopping(scenario: Scenario, rounds: RoundsConfig) -> None:
    """Reject an early-stopping metric that the run cannot compute."""
    if rounds.early_stopping is None:
        return
    metric = rounds.early_stopping.metric
    if metric == "coherence":
        message = "$key = $value only applies to topic models. Use 'agreement' or 'server'."
    elif metric == "server" and scenario.server is None:
        message = "$key = $value requires a [server] table. Add one, or use 'agreement'."
    elif metric == "agreement" and rounds.num_sampled(scenario.clients.count) < 2:
        message = "$key = $value needs two clients per round. Sample more, or use 'server'."
    elif metric == "agreement" and scenario.privacy and scenario.privacy.secure_aggregation:
        message = "$key = $value needs predictions that secure aggregation hides. Use 'server'."
    else:
        return
    raise ScenarioError(message, key="rounds.early_stopping.metric", value=metric)


def _check_extra_training(scenario: Scenario, feature: str) -> None:
    """Reject teachers and privacy mechanisms that can only train on a client's private data."""
    teacher, privacy = scenario.teacher, scenario.privacy
    overrides = {f"teacher.override.{i}": t.settings for i, t in enumerate(teacher.override)}
    for path, settings in {"teacher": teacher.settings, **overrides}.items():
        if "num_subclasses" in settings:
            raise ScenarioError(
                f"$key cannot be combined with {feature}. Remove it.",
                key=f"{path}.num_subclasses",
                value=settings["num_subclasses"],
            )
    if privacy is None:
        return
    specs = {f"privacy.override.{i}": p.mechanism for i, p in enumerate(privacy.override)}
    for path, spec in {"privacy": privacy.mechanism, **specs}.items():
        mechanism = None if spec is None else spec.resolve()
        if mechanism is not None and mechanism.trains_teacher and mechanism.spends_per_release:
            message = f"$key = $value cannot be combined with {feature}. Use 'dp-sgd' instead."
            raise ScenarioError(message, key=f"{path}.mechanism", value=mechanism.name)
