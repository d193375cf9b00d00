"""Speed and accuracy benchmarks. Published measurements are stored in ``results/``."""

import os

os.environ.setdefault("FEDKD_CACHE", "off")  # cache hits would distort timings
