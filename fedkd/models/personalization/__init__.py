"""Personalization of a student at one site, on data that never leaves it.

Start at :mod:`.blend`, which mixes the student's probabilities with those of the site's own model.
:mod:`.temperature` then calibrates the result.
"""

from fedkd.models.personalization.blend import Blend, fit_blend

__all__ = ["Blend", "fit_blend"]
