"""A reference logistic regression for every supported version of scikit-learn."""

from sklearn.linear_model import LogisticRegression

PENALTY = "alpha" if "alpha" in LogisticRegression().get_params() else "C"


def logistic_regression(*, C, **params):
    """Return one with the inverse penalty ``C``, which version 1.10 replaced with ``alpha``."""
    return LogisticRegression(**({"alpha": 1 / C} if PENALTY == "alpha" else {"C": C}), **params)
