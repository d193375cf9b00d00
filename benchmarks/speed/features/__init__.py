"""What ``python -m benchmarks.speed`` times. Start at ``features.toml``."""
