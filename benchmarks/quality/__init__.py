"""Benchmarks of accuracy, calibration, privacy and robustness. They may use the cache."""
