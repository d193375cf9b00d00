"""A run's peak memory, and its comparison with the memory of this machine."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Self

from fedkd._utils.memory_limit import MEMORY_VARIABLE, memory_limit
from fedkd.app.engines.placement import num_local_workers
from fedkd.app.forecast.sizes import Demand
from fedkd.app.report.formatting import format_bytes
from fedkd.app.scenario.config import AnyScenario
from fedkd.data.readers.sources import resolve_sources
from fedkd.errors import FedkdError, Notice, ScenarioError

PROCESS_BYTES = 400e6  # Python with PyTorch, scikit-learn, pandas and Flower imported
UNCERTAINTY = 2.0  # the factor by which a real peak can exceed the forecast
_LOADED_SUFFIXES = (".csv", ".tsv", ".jsonl", ".parquet")


@dataclass(frozen=True)
class PeakMemory:
    """What this machine holds at a run's peak besides the libraries. GPU memory is left out."""

    parts: Sequence[Demand]

    @classmethod
    def of(
        cls, scenario: AnyScenario, resident: Sequence[Demand], tasks: Sequence[Sequence[Demand]]
    ) -> Self:
        """Add to what the main process keeps the largest tasks that can run at the same time."""
        ranked = sorted(tasks, key=_total, reverse=True)
        count = num_local_workers(scenario)
        if count is None:
            return cls([*resident, *ranked[0]])
        if not count:
            return cls(resident)
        first, *others = ranked[:count]
        num_bytes = PROCESS_BYTES * (1 + len(others)) + sum(map(_total, others))
        key = "run.resources.num_cpus" if scenario.run.backend == "ray" else "run.num_workers"
        return cls([*resident, *first, Demand(f"{1 + len(others)} workers", key, num_bytes)])

    @property
    def num_bytes(self) -> int:
        """The peak resident set size, summed over the run's processes."""
        return round(PROCESS_BYTES + _total(self.parts))

    def check(self, scenario: AnyScenario) -> tuple[Notice, ...]:
        """Return a warning if the run may not fit in memory.

        Raises:
            ScenarioError: If it cannot fit. The key is the setting behind the largest part, or
                ``FEDKD_MEMORY_GB`` if no job could fit.
        """
        limit = memory_limit()
        if UNCERTAINTY * self.num_bytes <= limit:
            return ()
        if limit <= PROCESS_BYTES:
            raise ScenarioError(
                f"Any job needs over {format_bytes(round(PROCESS_BYTES))} of memory for Python "
                f"and its libraries, but the limit is {format_bytes(limit)}.",
                key=MEMORY_VARIABLE,
                code="insufficient_memory",
                hint=f"Raise {MEMORY_VARIABLE} if it is set, or else the limit of the container "
                "or batch job.",
            )
        largest = max(self.parts, key=lambda part: part.num_bytes)
        text = (
            f"The job needs about {format_bytes(self.num_bytes)} of memory, and this machine "
            f"allows {format_bytes(limit)}. The largest part is for {largest.cause}."
        )
        remedy = _remedy(largest.key)
        if self.num_bytes <= limit:
            text += f" If it runs out, {remedy}."
            return (Notice(text, code="low_memory", key=largest.key),)
        raise ScenarioError(
            f"{text} It depends on $key.",
            key=largest.key,
            value=_setting(scenario, largest.key),
            code="insufficient_memory",
            hint=f"To make it fit, {remedy}. To try anyway, set {MEMORY_VARIABLE} to more.",
        )


def check_readable(scenario: AnyScenario) -> None:
    """Raise :class:`ScenarioError` if the data files alone exceed the memory, without reading."""
    if scenario.data.has_source and scenario.plan.data.input_type != "image":
        files = Demand("reading the data files", "data.source", sum(_file_sizes(scenario)))
        if files.num_bytes > memory_limit():
            PeakMemory([files]).check(scenario)


def _file_sizes(scenario: AnyScenario) -> Iterator[int]:
    with suppress(FedkdError, OSError):  # The reader explains these.
        for source in resolve_sources(scenario.data.source):
            for file in source.input_files(("train", "test")).values():
                if file.suffix in _LOADED_SUFFIXES:
                    yield file.stat().st_size


def _remedy(key: str) -> str:
    special = {
        "data.source": "put fewer rows or columns in the files of `data.source`",
        "data.max_samples": "subsample the data with `data.max_samples`",
        "run.baselines": "set `run.baselines = false`",
        "run.resources.num_cpus": "raise `run.resources.num_cpus`, so that fewer workers run",
    }
    return special.get(key, f"choose a smaller `{key}`")


def _setting(scenario: AnyScenario, key: str) -> object:
    """Return the value of a dotted key, or None if the scenario leaves it open."""
    value: object = scenario
    for name in key.split("."):
        value = value[int(name)] if isinstance(value, tuple) else getattr(value, name, None)
    return value


def _total(parts: Sequence[Demand]) -> float:
    return sum(part.num_bytes for part in parts)
