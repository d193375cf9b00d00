"""The benchmark behind ``docs/benchmark.md``: ``python -m benchmarks.quality.full``."""
