"""The benchmark behind ``docs/benchmark.md``. Run it with ``python -m benchmarks.quality``."""
