"""Benchmarks of ``speed`` and model ``quality``. Published measurements are in ``results/``."""
