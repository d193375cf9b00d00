"""Describe which stages a run took from the cache."""

from collections import Counter
from collections.abc import Iterable

from fedkd.cache.stages import read_stamps
from fedkd.federation.run_directory import RunDirectory

_STAGES = ("rows", "teachers", "predictions", "students", "baselines")


def describe_reuse(folders: Iterable[RunDirectory]) -> str:
    """Summarize the cache hits of finished seeds, such as "4/4 teachers, 0/1 students"."""
    found = (stamp for folder in folders for stamp in read_stamps(folder.root))
    stamps = [stamp for stamp in found if stamp["stage"] in _STAGES]
    total = Counter(stamp["stage"] for stamp in stamps)
    reused = Counter(stamp["stage"] for stamp in stamps if "reused" in stamp)
    return ", ".join(f"{reused[s]}/{total[s]} {s}" for s in _STAGES if reused and total[s])
