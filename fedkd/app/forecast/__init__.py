"""Forecasts of memory and model fits, from the sizes of arrays that are not yet allocated."""
