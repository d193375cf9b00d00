"""Prior correction."""

import numpy as np

from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.priors import (
    MAX_ACCURACY_DROP,
    MIN_STRENGTH_STEP,
    fit_ensemble,
    mean_predictions,
    prior_correction_factors,
    tune_prior_strength,
)
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.methods import Requirements
from fedkd.methods.baselines import CrossEntropy
from fedkd.transport.ground_cost import LabelSpace
from server.round_aggregate import apply_same_aggregation

CORRECTED = AggregationConfig(prior_correction="mean-prediction", prior_strength=1.0)
SPACE: LabelSpace = build_label_space(LabelsConfig(), ("a", "b", "c"))


def random_probs(teachers: int = 3, num_samples: int = 400, num_classes: int = 3) -> np.ndarray:
    rng = np.random.default_rng(0)
    return rng.dirichlet([4.0, 1.0, 0.5][:num_classes], (teachers, num_samples))


def mixture(predictions, config):
    return CrossEntropy().build_targets(fit_ensemble(predictions, config), SPACE).probs.numpy()


def test_class_prior_correction_with_zero_strength_has_no_effect(make_predictions) -> None:
    predictions = make_predictions(random_probs())
    without, zero = AggregationConfig(prior_correction="none"), AggregationConfig(prior_strength=0)
    assert (mixture(predictions, zero) == mixture(predictions, without)).all()


def test_prior_correction_commutes_with_class_and_client_permutations(make_predictions) -> None:
    probs = random_probs()
    before = mixture(make_predictions(probs), CORRECTED)
    order = [2, 0, 1]
    np.testing.assert_allclose(
        mixture(make_predictions(probs[:, :, order]), CORRECTED), before[:, order], atol=1e-6
    )
    np.testing.assert_allclose(
        mixture(make_predictions(probs[order]), CORRECTED), before, atol=1e-6
    )


def test_prior_correction_makes_constant_teacher_uninformative(make_predictions) -> None:
    probs = random_probs()
    constant = np.broadcast_to([0.8, 0.15, 0.05], (1, *probs.shape[1:]))
    single = mixture(make_predictions(constant), CORRECTED)
    np.testing.assert_allclose(single, 1 / 3, atol=1e-2)  # add-one smoothing
    with_it = mixture(make_predictions(np.concatenate([probs, constant])), CORRECTED)
    without = mixture(make_predictions(probs), CORRECTED)
    top = np.sort(without, axis=1)
    clear = top[:, -1] - top[:, -2] > 2e-2
    assert (with_it.argmax(axis=1) == without.argmax(axis=1))[clear].all()


def test_aggregating_other_samples_reuses_transfer_set_class_priors(make_predictions) -> None:
    probs, other = random_probs(num_samples=300), random_probs(num_samples=50)[:, ::-1]
    combined = fit_ensemble(make_predictions(probs, sizes=np.array([5.0, 2.0, 1.0])), CORRECTED)
    aggregated = apply_same_aggregation(make_predictions(other), combined)
    assert aggregated is not None
    ensemble = CrossEntropy().ensemble(aggregated, SPACE)
    corrected = other * combined.prior_factors[:, None]
    corrected /= corrected.sum(axis=2, keepdims=True)
    expected = np.average(corrected, axis=0, weights=[5, 2, 1])
    np.testing.assert_allclose(ensemble, expected, atol=1e-5)
    assert apply_same_aggregation(make_predictions(other[:2]), combined) is None


def test_ensemble_is_none_for_methods_that_query_teacher_embeddings(make_predictions) -> None:
    class WithFollowUp(CrossEntropy):
        @property
        def requirements(self):
            return Requirements(follow_ups=(("embeddings", None),))

    assert WithFollowUp().ensemble(make_predictions(random_probs()), SPACE) is None


def test_class_prior_correction_is_monotonic_and_continuous_for_rare_classes() -> None:
    rare = np.geomspace(1e-6, 0.5, 4000)
    factors = prior_correction_factors(np.stack([1 - rare, rare], axis=1), 1.0, num_samples=1000)
    assert (np.diff(factors[:, 1]) <= 0).all()
    assert (factors[:-1, 1] / factors[1:, 1] < 1.01).all()
    observed = rare >= 1e-3
    np.testing.assert_allclose(factors[observed, 1], 1002 / (1000 * rare[observed] + 1))


def test_large_single_class_client_does_not_dominate_targets(make_predictions) -> None:
    rng = np.random.default_rng(0)
    truth = rng.integers(2, size=2000)
    informative = 0.5 + np.where(truth == 1, 1, -1) * rng.uniform(0, 0.5, 2000)
    confident = 4e-4 * rng.uniform(0.8, 1.2, 2000)  # the expected count of class 1 is below one
    probs = np.stack([np.stack([1 - p, p], axis=1) for p in (informative, informative, confident)])
    targets = mixture(make_predictions(probs, sizes=np.array([1.0, 1.0, 2.0])), CORRECTED)
    assert (targets.argmax(axis=1) == truth).mean() > 0.75


def expected_loss(probs: np.ndarray, priors: np.ndarray, strength: float) -> float:
    """Estimate the accuracy lost to correction, using prior-aligned teachers as ground truth."""

    def mix(factors: np.ndarray) -> np.ndarray:
        scaled = probs * factors[:, None]
        return (scaled / scaled.sum(axis=2, keepdims=True)).mean(axis=0)

    num_samples = probs.shape[1]
    reference = mix(prior_correction_factors(priors, 1.0, num_samples) * priors.mean(axis=0))
    without, corrected = (
        mix(prior_correction_factors(priors, e, num_samples)).argmax(axis=1)
        for e in (0.0, strength)
    )
    return float(
        (
            reference[np.arange(num_samples), without]
            - reference[np.arange(num_samples), corrected]
        ).mean()
    )


def test_tuned_prior_correction_strength_is_largest_within_accuracy_tolerance(
    make_predictions,
) -> None:
    probs = random_probs()
    predictions = make_predictions(probs)
    priors = mean_predictions(predictions)
    strength = tune_prior_strength(predictions, priors)
    assert 0 < strength < 1
    assert fit_ensemble(predictions, AggregationConfig()).prior_strength == strength
    assert expected_loss(probs, priors, strength) <= MAX_ACCURACY_DROP
    assert expected_loss(probs, priors, strength + MIN_STRENGTH_STEP) > MAX_ACCURACY_DROP
    mirrored = make_predictions(probs[::-1, :, ::-1])
    assert tune_prior_strength(mirrored, priors[::-1, ::-1]) == strength


def test_tuned_prior_correction_strength_is_one_for_balanced_classes(make_predictions) -> None:
    probs = random_probs()
    balanced = np.concatenate([np.roll(probs, shift, axis=2) for shift in range(3)], axis=1)
    predictions = make_predictions(balanced)
    assert tune_prior_strength(predictions, mean_predictions(predictions)) == 1
