"""A reference logistic regression for every supported version of scikit-learn."""

from sklearn.linear_model import LogisticRegression


def logistic_regression(*, C, **params):
    """Return one with the inverse penalty ``C``, which version 1.10 replaced with ``alpha``."""
    has_alpha = "alpha" in LogisticRegression().get_params()
    return LogisticRegression(**({"alpha": 1 / C} if has_alpha else {"C": C}), **params)
