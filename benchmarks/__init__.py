"""Speed and accuracy benchmarks. Published measurements are stored in ``results/``."""
