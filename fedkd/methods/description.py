"""Name each weighting and correction that shapes a student's targets.

A row's name, such as ``cross-entropy/uniform``, has only the method's own settings. By default, the
server also weights and corrects the teachers in other ways, which can matter more than the loss.
A run calls these functions with what it has applied.
"""

from fedkd.aggregation.config import RobustRule
from fedkd.aggregation.weights import WeightingScheme

_ROBUST_RULES = {"none": "", "median": "weighted median", "agreement": "outliers excluded"}


def describe_independent(
    weights: WeightingScheme,
    robust: RobustRule,
    *,
    is_normalized: bool = True,
    is_masked: bool = False,
    has_open_set_weights: bool = False,
    corrects_priors: bool = False,
    has_server_teacher: bool = False,
) -> str:
    """Say how the predictions of independent teachers are combined.

    Args:
        weights: The method's weighting scheme.
        robust: The rule that replaces the weighted mean, if any.
        is_normalized: Whether each query's weights sum to 1.
        is_masked: Whether the server receives only a secure sum.
        has_open_set_weights: Whether open-set weights multiply the scheme's.
        corrects_priors: Whether each teacher's class prior is removed.
        has_server_teacher: Whether the server's own model is one of the teachers.

    Example:
        >>> describe_independent("uniform", "none", corrects_priors=True)
        'uniform weighting, prior correction'
    """
    weighting = f"{weights} weighting" if is_normalized else f"unnormalized {weights} weighting"
    if has_open_set_weights:
        weighting += " × open-set weights, scaling to class frequencies"
    return _join(
        weighting,
        "prior correction" if corrects_priors else "",
        _ROBUST_RULES[robust],
        "the server’s teacher added" if has_server_teacher else "",
        "secure sum" if is_masked else "",
    )


def describe_anchored(
    weights: WeightingScheme,
    robust: RobustRule,
    *,
    is_masked: bool = False,
    is_bounded: bool = False,
    clips: bool = False,
    limits_gains: bool = False,
    has_pulls: bool = False,
    has_server_teacher: bool = False,
) -> str:
    """Say how the teachers' updates are combined in an anchored round.

    Args:
        weights: The method's weighting scheme.
        robust: The rule that replaces the sum, if any.
        is_masked: Whether the server receives only a secure sum.
        is_bounded: Whether each update is bounded in proportion to its client's share.
        clips: Whether updates with too large a norm are clipped.
        limits_gains: Whether the increase limit applies.
        has_pulls: Whether some clients count through their independent teachers.
        has_server_teacher: Whether the server trains an anchored teacher too.

    Example:
        >>> describe_anchored("size", "none", clips=True, limits_gains=True)
        'anchored updates with size weighting, clipping, increase limit'
    """
    return _join(
        f"anchored updates with {weights} weighting",
        "pulls toward independent teachers" if has_pulls else "",
        "bounded influence" if is_bounded else "",
        "clipping" if clips else "",
        "increase limit" if limits_gains else "",
        _ROBUST_RULES[robust],
        "the server’s teacher added" if has_server_teacher else "",
        "secure sum" if is_masked else "",
    )


def _join(*parts: str) -> str:
    return ", ".join(filter(None, parts))
