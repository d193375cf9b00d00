"""Test on toy predictions whether a custom method works as its ``Requirements`` declare.

A wrong declaration would raise no error during a run. For example, a majority vote that claims to
need only the teachers' mean would get that mean as its only voter under secure aggregation. This
module finds such mistakes beforehand, by comparing the targets with and without the setting.
"""

from dataclasses import replace

import numpy as np

from fedkd._utils.arrays import FloatArray
from fedkd.aggregation.ensemble import ArrayEnsemble, Ensemble
from fedkd.errors import Notice, ScenarioError
from fedkd.methods import METHODS
from fedkd.methods.base import Method, checked_targets
from fedkd.models.base import TrainableModel
from fedkd.transport.ground_cost import LabelSpace

_NUM_SAMPLES = 32
_NUM_TEACHERS = 5
_SPACE = LabelSpace(("a", "b", "c"), "onehot", 1 - np.eye(3), coordinates=None)
_TOLERANCE = 1e-3  # well above the effect of the probability floor and of float32


def check_custom_method(method: Method, key: str, *, robust: str, is_summed: bool) -> None:
    """Refuse a custom method whose targets a setting would silently change, or fail to protect.

    Built-in methods are not tested, nor are those that are random or cannot run on toy predictions.

    Args:
        method: The distillation method.
        key: The setting or argument that names it, for errors.
        robust: Its value of ``aggregation.robust``.
        is_summed: Whether secure aggregation replaces the teachers by their weighted mean.

    Raises:
        ScenarioError: If the targets ignore a robust estimator, or depend on more than the mean
            although only that is available.
    """
    is_robust = robust == "median"
    if not (is_robust or is_summed) or type(method).__module__.startswith(METHODS.package):
        return
    probs = np.random.default_rng(0).dirichlet(np.ones(3), (_NUM_SAMPLES, _NUM_TEACHERS))
    teachers = _as_ensemble(probs)
    uniform = method.model_copy(update={"weights": "uniform"})
    ensembles = (
        teachers,
        teachers,
        replace(teachers, robust="median"),
        _as_ensemble(probs.mean(axis=1, keepdims=True)),
    )
    try:
        first, *others = (checked_targets(uniform, item, _SPACE).probs for item in ensembles)
    # The method may need real classes, embeddings or statistics, which the toy data lacks. If the
    # exception is a bug instead, the run itself will report it.
    except Exception:
        return
    is_repeatable, ignores_median, needs_only_mean = (
        first.allclose(other, atol=_TOLERANCE) for other in others
    )
    if is_robust and ignores_median:
        raise ScenarioError(
            f"$key is $value, whose `build_targets` ignores `robust = {robust!r}`.",
            key=key,
            value=method.name,
            code="robust_rule_ignored",
            hint="Average with `fedkd.aggregation.means.mixture`, or set `robust` to 'agreement' "
            "or 'none' for this method.",
        )
    if is_summed and is_repeatable and not needs_only_mean:
        raise ScenarioError(
            "$key is $value, which declares that it only needs the teachers' mean, but builds "
            "other targets from that. Secure aggregation would change the method.",
            key=key,
            value=method.name,
            code="needs_individual_teachers",
            hint="Turn off `privacy.secure_aggregation`, or apply your rule after averaging.",
        )


def _as_ensemble(probs: FloatArray) -> Ensemble:
    """Wrap predictions of equally large teachers, shape (num_samples, num_teachers, 3)."""
    num_samples, num_teachers, num_classes = probs.shape
    return ArrayEnsemble(num_samples, num_classes, np.ones(num_teachers), probs=probs)


def check_student_loss(method: Method, model: TrainableModel, *, has_cost: bool) -> list[Notice]:
    """Return a warning if the student only fits soft labels, but the method has its own loss."""
    if model.uses_gradients or type(method).loss is Method.loss or method.name == "cross-entropy":
        return []
    if method.name == "knot" and not (has_cost or method.requirements.geometry):
        return []  # The default method must not warn by itself.
    text = (
        f"A scikit-learn student fits the soft labels of {method.key!r}, but cannot use its loss. "
        "Use the 'cross-entropy' method alone, or an 'mlp' student."
    )
    return [Notice(text, code="loss_not_used", shareable=True, method=method.key)]
