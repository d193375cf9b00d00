"""Aggregation of teacher predictions: weighting, averaging, prior correction and robustness."""
