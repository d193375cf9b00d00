"""Calibration of a student from what the server already has: no labels and no further queries.

After validation, the student is matched to the soft labels that it selected. Without validation,
it keeps the teachers' confidence, and only its intercepts follow the pooled class frequencies.
"""

from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.instance_weights import (
    class_credibility,
    fit_instance_weights,
    reported_priors,
)
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import mean_predictions
from fedkd.calibration.scaling import Calibration, PriorSource, fit_to_labels, match_prior
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.methods.base import Method
from fedkd.pipeline.queries import Queries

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
    """

    predictions: Ensemble
    rows: Int64Array

    @cached_property
    def weights(self) -> Float64Array | None:
        """Importance weights of ``rows`` toward the pooled data, shape (count,), if there are odds.

        These are the summed instance weights. If they hardly vary, the transfer set resembles the
        pooled data and their variation is mostly error, so they are shrunk toward 1.

        Samples that were drawn by class need none. Weights would even favor the classes that the
        generator imitates best, and the intercepts would then push the student away from those.
        """
        if self.predictions.is_stratified:
            return None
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
        if predictions.is_nested:  # Counts of coarse labels would bring their classes back.
            return self._mean_soft_label(self._uncorrected)
        if predictions.class_prior is not None:
            noise = predictions.class_prior_variance
            return PooledPrior(predictions.class_prior, "class-counts", noise)
        # Averaged counts would bypass a robust estimator.
        if predictions.robust != "none":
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
        """Each teacher's trusted fraction of the data, shape (num_teachers,)."""
        sizes = self.predictions.client_sizes
        if self.predictions.trust_weights is not None:
            sizes = sizes * self.predictions.trust_weights
        return sizes / sizes.sum() if sizes.any() else np.full(len(sizes), 1 / len(sizes))

    def _mean_soft_label(self, predictions: Ensemble) -> PooledPrior:
        soft_labels = mixture(predictions)[self.rows].astype(np.float64)
        return PooledPrior(np.average(soft_labels, axis=0, weights=self.weights), "estimated")


def add_class_prior[EnsembleT: Ensemble](
    view: EnsembleT, clients: Ensemble, queries: Queries
) -> EnsembleT:
    """Attach the class frequencies in the statistics, if there are any.

    Args:
        view: A method's ensemble.
        clients: The clients' own replies.
        queries: The samples that they predict, and any generator.
    """
    generator = queries.generator
    if generator is None or not generator.has_classifier or view.class_prior is not None:
        return view
    prior, variance = generator.class_prior
    reported = reported_priors(clients)
    # The statistics lack the clients that declined, and some rows of people with many.
    noise = COUNT_NOISE * reported.size**0.5
    is_incomplete = generator.class_counts.sum() < clients.client_sizes.sum() - 4 * noise
    if is_incomplete and reported.any(axis=1).all():
        prior = clients.client_sizes @ reported
    return replace(
        view,
        class_prior=prior,
        class_prior_variance=variance,
        is_stratified=queries.is_drawn and not is_incomplete,
    )


def fit_calibration(
    probs: Float64Array, population: Population, *, method: Method, keep_temperature: bool = False
) -> Calibration:
    """Fit a student's intercepts without labels, and its temperature if clients have validated it.

    Args:
        probs: The student's predictions on ``population.rows``, shape (count, num_classes).
        population: The ensemble that the student was distilled from, and representative samples.
        method: The distillation method.
        keep_temperature: Whether to fit only intercepts in any case.
    """
    predictions = population.predictions
    if predictions.soft_labels is not None and not keep_temperature:
        fitted = fit_to_labels(probs, predictions.soft_labels[population.rows])
        if not predictions.is_validated:
            return replace(fitted, prior_source="estimated", temperature_source="none")
        return replace(fitted, prior_source="validation", temperature_source="validation")
    if method.requirements.predictions == "individual":
        # Such a loss departs from the teachers' mean on purpose, for example to outvote a biased
        # teacher. The student only gets the shift that the mean would need.
        probs = mixture(predictions)[population.rows].astype(np.float64)
    prior = population.prior
    intercepts = match_prior(probs, prior.frequencies, population.weights, prior.variance)
    return Calibration(intercepts=tuple(intercepts.tolist()), prior_source=prior.source)
