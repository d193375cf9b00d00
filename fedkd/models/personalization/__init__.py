"""Personalization of a student at one site, on data that never leaves it."""

from fedkd.models.personalization.blend import Blend, fit_blend

__all__ = ["Blend", "fit_blend"]
