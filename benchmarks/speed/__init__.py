"""Benchmarks of time, memory and bitwise reproducibility. They turn the cache off."""

import os

os.environ.setdefault("FEDKD_CACHE", "off")  # cache hits would distort the measurements
