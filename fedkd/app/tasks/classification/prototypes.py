"""The settings and frozen features that the server and clients share for DP class prototypes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float32Array
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.communication import release_bytes
from fedkd.data.federation import Federation
from fedkd.errors import ModelError, ScenarioError
from fedkd.federation.privacy.config import PrivacyPolicy, uses_prototypes
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.mechanisms.prototypes import Prototypes
from fedkd.federation.privacy.policy import calibrate_policy
from fedkd.federation.privacy.prototypes import SENSITIVITY, projection_dim, signal_to_noise
from fedkd.federation.privacy.public_features import latent_basis, sample_features
from fedkd.federation.privacy.secure_aggregation.terms import Tolerance, plan_tolerance
from fedkd.federation.protocol.release import MAX_EMBEDDING_DIM
from fedkd.models import parse_teacher
from fedkd.models.base import DenseClassifier, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.spec import ModelSpec

NUM_LATENT_FEATURES = 256  # of a bag of words
NUM_REFERENCES = 4  # Leading transfer samples, on which two encoders must agree.


def check_prototypes(scenario: Scenario) -> None:
    """Raise :class:`ScenarioError` for settings that cannot be combined with class prototypes."""
    privacy = scenario.privacy
    for spec in (override.mechanism for override in privacy.override) if privacy else ():
        if spec and uses_prototypes(PrivacyPolicy(mechanism=spec)) != uses_prototypes(privacy):
            message = "$key selects $value, but either all clients send prototypes or none."
            raise ScenarioError(message, key="privacy.override", value=spec.name)
    if uses_prototypes(privacy) and (keys := scenario.prototype_conflicts):
        message = "$key needs the clients' own teachers, but class prototypes replace them."
        raise ScenarioError(message, key=keys[0], hint="Remove it, or use record-level 'dp-sgd'.")


def expected_snr(
    scenario: Scenario, sizes: Collection[int], num_classes: int, noise_multiplier: float = 0
) -> float:
    """Forecast the signal-to-noise ratio of the total from the clients' public dataset sizes.

    Without the ``noise_multiplier`` that the clients report, the scenario's budget is assumed.
    """
    assert scenario.privacy is not None
    num_releases = len(scenario.seeds) if scenario.run.backend == "remote" else 1
    if noise_multiplier <= 0:
        policy = calibrate_policy(scenario.privacy, num_releases, num_classes)
        mechanism = policy.mechanism.resolve()
        assert isinstance(mechanism, Prototypes) and mechanism.noise_multiplier is not None
        noise_multiplier = mechanism.noise_multiplier
    noise = noise_multiplier * len(sizes) ** 0.5
    if scenario.privacy.secure_aggregation:
        tolerance = plan_tolerance(scenario.privacy, len(sizes))
        share = secure_noise_share(scenario.privacy, noise_multiplier, tolerance, sizes)
        noise /= share.num_honest**0.5
    num_clients = len(sizes) if scenario.privacy.mechanism.resolve().unit == "client" else None
    return signal_to_noise(sum(sizes), num_classes, noise, num_clients)


def secure_noise_share(
    policy: PrivacyPolicy, noise_multiplier: float, tolerance: Tolerance, sizes: Collection[int]
) -> NoiseShare:
    """Return each client's noise in a masked sum, or raise ``PolicyError`` if it could overflow."""
    share = NoiseShare(noise_multiplier, SENSITIVITY, tolerance.num_honest)
    num_units = len(sizes) if policy.mechanism.resolve().unit == "client" else sum(sizes)
    share.check_range(num_units * SENSITIVITY, len(sizes))
    return share


def class_sum_bytes(scenario: Scenario, data: Federation) -> int:
    """Return the size of one client's upload."""
    sizes, num_classes = [len(client.train) for client in data.clients], len(data.class_names)
    dim = projection_dim(expected_snr(scenario, sizes, num_classes))
    dim = min(dim, count_features(scenario, data.transfer.inputs))
    dtype = np.uint32 if scenario.privacy and scenario.privacy.secure_aggregation else np.int64
    return release_bytes({"sums": np.zeros((num_classes, 1 + dim), dtype)})


def count_features(scenario: Scenario, public: Sequence[Any]) -> int:
    """Return the teacher model's number of frozen features, or raise :class:`ModelError`."""
    return len(frozen_features(scenario.teacher.for_client(-1, ""), public, public[:1])[0])


def frozen_features(
    teacher: ModelSpec, public: Sequence[Any], samples: Sequence[Any], cache_dir: Path | None = None
) -> Float32Array:
    """Return the input of a model's trainable layers, shape (num_samples, num_features).

    Any preprocessing is fitted on ``public``. Raises :class:`ModelError` for an unsuitable model.
    """
    model = parse_teacher(teacher, "teacher")
    with single_thread():
        built = isinstance(model, TrainableModel) and model.build(
            2, seed=0, public_inputs=public, fit_inputs=public, cache_dir=cache_dir
        )
        if isinstance(built, DenseClassifier):
            network = built.as_dense()
            features = network.features(built.featurize(samples), np.arange(len(samples)))
            if features.is_sparse:
                words = sample_features(network, built.featurize(public))
                features = features @ latent_basis(words, NUM_LATENT_FEATURES)
            if features.shape[1] <= MAX_EMBEDDING_DIM:
                return features.numpy()
    raise ModelError(
        f"Class prototypes need at most {MAX_EMBEDDING_DIM} frozen features, unlike $key = $value.",
        key="teacher.model",
        value=model.model,
        hint="Use a frozen pretrained model such as 'encoder', or 'mlp' for tables.",
    )
