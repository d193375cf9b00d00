"""Calibration of a student from what the server already has: no labels and no further queries.

All rules that choose a student's temperature and intercepts are here.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.ensemble import Ensemble, EnsembleT
from fedkd.aggregation.means import mixture
from fedkd.aggregation.open_set import class_credibility, fit_instance_weights, reported_priors
from fedkd.aggregation.priors import mean_predictions
from fedkd.calibration.decisions import is_uniform_cost
from fedkd.calibration.intercepts import MAX_DEVIATION, match_prior
from fedkd.calibration.scaling import (
    TINY,
    Calibration,
    PriorSource,
    TemperatureSource,
    fit_to_labels,
)
from fedkd.calibration.temperature import (
    LOGIT_STD,
    SYNTHETIC_LOGIT_STD,
    ensemble_temperature,
    temperature_from_reference,
    temperature_from_spread,
)
from fedkd.generators import TextKind
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.methods.base import Method
from fedkd.pipeline.queries import Queries
from fedkd.pipeline.settings import PipelineSettings
from fedkd.transport.ground_cost import LabelSpace

MANY_CLASSES = 10
MIN_SYNTHETIC_DEVIATION = 0.25  # in logits; chosen on seeds of breast cancer that are not reported
WEIGHT_NOISE_VARIANCE = 0.05  # of instance weights on a transfer set from the pooled distribution


@dataclass(frozen=True)
class PooledPrior:
    """The class frequencies of all clients' data together.

    Attributes:
        frequencies: Frequencies or counts, shape (num_classes,).
        source: Whether they come from released class counts or from predictions.
        variance: Their squared standard error, shape (num_classes,), or 0.
    """

    frequencies: Float64Array
    source: PriorSource
    variance: Float64Array | float = 0.0


@dataclass(frozen=True)
class Population:
    """The clients' pooled data, as far as the server knows it from the teachers' predictions.

    Attributes:
        predictions: The ensemble, with its aggregation settings applied.
        rows: The transfer samples that stand in for the clients' data, shape (count,).
        is_text: Whether the samples are texts or their embeddings.
    """

    predictions: Ensemble
    rows: Int64Array
    is_text: bool = False

    @property
    def lost_confidence(self) -> float:
        """The teachers' mean highest probability minus that of their mean, averaged over rows."""
        chunks = iter_chunks(self.predictions, "size")
        own = np.concatenate([(weights * p.max(axis=2)).sum(axis=0) for p, weights in chunks])
        pooled = mixture(self.predictions).max(axis=1)
        return float((own - pooled)[self.rows].mean(dtype=np.float64))

    @cached_property
    def weights(self) -> Float64Array | None:
        """Importance weights of ``rows`` toward the pooled data, shape (count,), if there are odds.

        These are the summed instance weights. If they hardly vary, the transfer set resembles the
        pooled data and their variation is mostly error, so they are shrunk toward 1.
        """
        instance_weights = self._uncorrected.instance_weights
        if instance_weights is None or self.predictions.class_scales is None:
            return None
        weights: Float64Array = (self._shares @ instance_weights)[self.rows]
        deviations = weights / weights.mean() - 1
        variance = float(deviations.var())
        return np.asarray(1 + deviations * variance / (variance + WEIGHT_NOISE_VARIANCE))

    @cached_property
    def prior(self) -> PooledPrior:
        """The class frequencies: from class counts if any were released, and else estimated."""
        predictions = self.predictions
        if predictions.class_prior is not None:
            noise = predictions.class_prior_variance
            return PooledPrior(predictions.class_prior, "class-counts", noise)
        # Averaged counts would bypass a robust estimator, and coarse labels count no fine classes.
        if predictions.robust != "none" or predictions.groups is not None:
            return self._mean_soft_label(self._uncorrected)
        shares = self._shares
        priors = reported_priors(predictions)
        is_counted = priors.any(axis=1)
        if is_counted.all():
            # Otherwise a backdoor's claim to its target class would raise that class's intercept.
            credible = shares @ (priors * class_credibility(predictions))
            return PooledPrior(credible / credible.sum(), "class-counts")
        if not is_counted.any() and predictions.instance_weights is not None:
            return self._mean_soft_label(self._uncorrected)
        priors[~is_counted] = mean_predictions(self._raw)[~is_counted]
        frequencies = shares @ priors
        # The more the teachers differ, the less their mean predictions say about their classes.
        variance = np.square(shares * ~is_counted) @ np.square(priors - frequencies)
        source: PriorSource = "class-counts" if shares @ is_counted > 0.5 else "estimated"
        return PooledPrior(frequencies, source, variance)

    @property
    def _raw(self) -> Ensemble:
        """The teachers' own predictions on the samples up to the last of ``rows``."""
        return replace(self.predictions, prior_factors=None, num_samples=int(self.rows.max()) + 1)

    @cached_property
    def _uncorrected(self) -> Ensemble:
        """The ensemble with instance weights, but without prior correction."""
        raw = replace(self.predictions, prior_factors=None)
        return raw if raw.class_scales is None else fit_instance_weights(raw)

    @property
    def _shares(self) -> Float64Array:
        """Each teacher's capped and trusted fraction of the data, shape (num_teachers,)."""
        sizes = self.predictions.client_sizes
        if self.predictions.trust_weights is not None:
            sizes = sizes * self.predictions.trust_weights
        return sizes / sizes.sum() if sizes.any() else np.full(len(sizes), 1 / len(sizes))

    def _mean_soft_label(self, predictions: Ensemble) -> PooledPrior:
        soft_labels = mixture(predictions)[self.rows].astype(np.float64)
        return PooledPrior(np.average(soft_labels, axis=0, weights=self.weights), "estimated")


def add_noise_level(view: EnsembleT, queries: Queries, settings: PipelineSettings) -> EnsembleT:
    """Record whether DP noise or synthetic queries have set the teachers' confidence.

    Args:
        view: A method's ensemble.
        queries: The samples that it predicts, and any generator.
        settings: The clients' type of privacy mechanism.
    """
    kind = queries.generator and queries.generator.kind
    logit_std = LOGIT_STD if settings.protection == "dp-training" else None
    if settings.protection == "noisy-sums" and kind and kind.reads_features and kind.has_sampler:
        logit_std = SYNTHETIC_LOGIT_STD
    return replace(
        view, logit_std=logit_std, is_synthetic=kind is not None and settings.has_teachers
    )


def add_references(
    view: EnsembleT, clients: Ensemble, queries: Queries, settings: PipelineSettings, student: str
) -> EnsembleT:
    """Attach what the statistics say about the class frequencies and the right confidence.

    Args:
        view: A method's ensemble.
        clients: The clients' own replies.
        queries: The samples that they predict, and any generator.
        settings: The clients' type of privacy mechanism.
        student: The student's model type.
    """
    generator = queries.generator
    if generator is None:
        return view
    if view.class_prior is None:
        prior, variance = generator.class_prior
        reported = reported_priors(clients)
        # The statistics lack the clients that declined, and some rows of people with many.
        noise = COUNT_NOISE * reported.size**0.5
        is_incomplete = generator.class_counts.sum() < clients.client_sizes.sum() - 4 * noise
        if is_incomplete and reported.any(axis=1).all():
            prior = clients.client_sizes @ reported
        view = replace(view, class_prior=prior, class_prior_variance=variance)
    # Two classes give the other rules nothing to measure, so students are sharpened toward naive
    # Bayes. Only a bag of words qualifies, since it reads pseudo-texts as it reads real ones.
    is_binary_text = isinstance(generator.kind, TextKind) and view.num_classes == 2
    if is_binary_text and student == "bow" and settings.has_teachers and not settings.protection:
        view = replace(view, reference_probs=queries.classify(queries.samples))
    return view


def fit_calibration(
    probs: Float64Array,
    population: Population,
    *,
    method: Method,
    space: LabelSpace,
    keep_temperature: bool = False,
) -> Calibration:
    """Fit a student's intercepts, and its temperature if needed, without labels.

    Args:
        probs: The student's predictions on ``population.rows``, shape (count, num_classes).
        population: The ensemble that the student was distilled from, and representative samples.
        method: The distillation method.
        space: Class names and the ground cost.
        keep_temperature: Whether to fit only intercepts, whatever ``method`` asks for.
    """
    predictions = population.predictions
    if predictions.soft_labels is not None and not keep_temperature:
        fitted = fit_to_labels(probs, predictions.soft_labels[population.rows])
        return replace(fitted, prior_source="validation", temperature_source="validation")
    scaling = (
        Calibration() if keep_temperature else _fit_temperature(probs, population, method, space)
    )
    if method.requirements.predictions == "individual":
        # Such a loss departs from the teachers' mean on purpose, for example to outvote a biased
        # teacher. The student only gets the shift that the mean would need.
        probs = mixture(predictions)[population.rows].astype(np.float64)
    prior = population.prior
    intercepts = match_prior(
        scaling.apply(probs),
        prior.frequencies,
        population.weights,
        prior.variance,
        max_deviation=_max_deviation(population),
    )
    return replace(scaling, intercepts=tuple(intercepts.tolist()), prior_source=prior.source)


def _max_deviation(population: Population) -> float:
    """Return how far each intercept may move beyond Bayes' rule, in logits.

    Teachers are more biased on synthetic samples than on real ones. If two classes are well
    separated, removing all of that bias takes a shift that misclassifies real samples. A rare class
    still needs room, since prior correction may have moved the intercepts by half its log-odds.
    """
    predictions = population.predictions
    if not predictions.is_synthetic or predictions.num_classes != 2:
        return MAX_DEVIATION
    first, second = np.log(np.maximum(population.prior.frequencies, TINY))
    return float(np.clip(abs(first - second) / 2, MIN_SYNTHETIC_DEVIATION, MAX_DEVIATION))


def _fit_temperature(
    probs: Float64Array, population: Population, method: Method, space: LabelSpace
) -> Calibration:
    """Apply the rule of thumb that fits the teachers, if any; see :func:`fit_calibration`."""
    predictions = population.predictions
    is_noisy = predictions.logit_std is not None
    # A ground cost says that classes overlap, as the bins of a continuous target do.
    is_auto = method.calibration == "auto" and is_uniform_cost(space.cost)
    is_distorted = is_noisy and predictions.num_classes >= MANY_CLASSES
    temperature = 1.0
    source: TemperatureSource = "logit-spread"
    if predictions.reference_probs is not None and (is_auto or method.calibration == "full"):
        reference = predictions.reference_probs[population.rows]
        temperature = temperature_from_reference(probs, reference)
        source = "ensemble"
    elif method.calibration == "full" or (is_auto and is_distorted):
        temperature = temperature_from_spread(probs, predictions.logit_std or LOGIT_STD)
        if not is_noisy:  # Averaging and regularization only lower confidence.
            temperature = min(temperature, 1.0)
    elif is_auto and population.is_text and not is_noisy:
        limit = 1.0 if predictions.is_synthetic else population.lost_confidence
        temperature = ensemble_temperature(probs, limit)
        source = "ensemble"
    if temperature == 1:
        return Calibration()
    return Calibration(temperature, temperature_source=source)
