"""What a run knows about its teachers that helps to calibrate the students."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd._utils.files import read_json_or_none
from fedkd.aggregation.open_set import reported_priors
from fedkd.calibration.temperature import LOGIT_STD, SYNTHETIC_LOGIT_STD
from fedkd.federation.privacy.config import (
    PrivacyConfig,
    get_mechanism,
    sends_only_statistics,
    uses_prototypes,
)
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.generators import EmbeddingKind, TextKind
from fedkd.generators.base import log_prior
from fedkd.methods.base import Method

from ..store import PublicSet
from ..task import RunContext
from .prototypes import PRIOR_FILE
from .synthetic import FittedGenerator


def with_calibration_facts(
    predictions: TeacherPredictions,
    context: RunContext,
    generator: FittedGenerator | None,
    methods: Sequence[Method],
    transfer: PublicSet,
) -> TeacherPredictions:
    """Attach the class frequencies in the clients' statistics, and what set the confidence.

    Args:
        predictions: The clients' predictions on the transfer set.
        context: The run.
        generator: The generator of a synthetic transfer set, if any.
        methods: The distillation methods.
        transfer: The samples that the clients predicted.
    """
    privacy = context.scenario.privacy or PrivacyConfig()
    prior = None
    reference = None
    if uses_prototypes(privacy):
        stored = np.load(predictions.folder / PRIOR_FILE)
        prior = stored[:-1]
        predictions = replace(predictions, class_prior_variance=float(stored[-1]))
    elif generator is not None and _counts_every_client(context, methods):
        prior = _generator_prior(predictions, generator)
        if _is_reference(generator, privacy):
            reference = generator.predict_proba(transfer.inputs[slice(*transfer.row_range)])
    return replace(
        predictions,
        class_prior=prior,
        logit_std=_logit_std(privacy, generator),
        is_synthetic=generator is not None and not sends_only_statistics(context.scenario.privacy),
        reference_probs=reference,
    )


def _is_reference(generator: FittedGenerator, privacy: PrivacyConfig) -> bool:
    """Return whether to sharpen students toward the generator's naive Bayes classifier.

    Two classes give the other rules nothing to measure. Only a bag of words qualifies, since it
    reads pseudo-texts as it reads real ones.
    """
    kind = generator.generator.kind
    is_binary_text = isinstance(kind, TextKind) and kind.num_classes == 2
    is_bag_of_words = generator.context.scenario.student.model == "bow"
    has_override = any(override.mechanism or override.epsilon for override in privacy.override)
    is_exact = get_mechanism(privacy).protection is None and not has_override
    return is_binary_text and is_bag_of_words and is_exact and not sends_only_statistics(privacy)


def _logit_std(privacy: PrivacyConfig, generator: FittedGenerator | None) -> float | None:
    """Return the spread to scale logits to, or None if the teachers' confidence is meaningful."""
    if any(override.mechanism for override in privacy.override):
        return None
    protection = get_mechanism(privacy).protection
    if protection == "dp-training":
        return LOGIT_STD
    has_embeddings = generator is not None and isinstance(generator.generator.kind, EmbeddingKind)
    return SYNTHETIC_LOGIT_STD if protection == "noisy-sums" and has_embeddings else None


def _counts_every_client(context: RunContext, methods: Sequence[Method]) -> bool:
    """Return whether the aggregation neither drops nor limits clients, like a sum of statistics."""
    excluded = (read_json_or_none(context.folder.origin) or {}).get("excluded")
    settings = (context.scenario.aggregation.for_method(method.aggregation) for method in methods)
    return not excluded and all(s.robust == "none" and s.max_client_weight == 1 for s in settings)


def _generator_prior(predictions: TeacherPredictions, generator: FittedGenerator) -> Float64Array:
    priors = reported_priors(predictions)
    if priors.any(axis=1).all():  # Unlike the statistics, these count all rows equally.
        return predictions.client_sizes @ priors
    return np.exp(log_prior(generator.generator.class_counts))
