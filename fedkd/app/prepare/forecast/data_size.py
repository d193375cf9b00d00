"""Refuse data that cannot fit in this machine's memory, before it is read or drawn.

The sizes are lower bounds, so a job that passes can still run out of memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from fedkd._utils.memory_limit import MEMORY_VARIABLE, memory_limit
from fedkd.app.scenario.config import AnyScenario, Scenario
from fedkd.data.readers.sources import resolve_sources
from fedkd.errors import FedkdError, ScenarioError
from fedkd.results.formatting import format_bytes

MIN_SAMPLE_BYTES = 128  # for a sample's hash, label, indices and soft labels, without its content
_LOADED_SUFFIXES = (".csv", ".tsv", ".jsonl", ".parquet")


def check_data_size(scenario: AnyScenario) -> None:
    """Raise :class:`ScenarioError` if the data files or the generated samples exceed the memory."""
    data = scenario.plan.data
    if scenario.data.has_source and data.input_type != "image":
        num_bytes = sum(_file_sizes(scenario))
        _check_fits(num_bytes, "data.source", data.source, "Use fewer rows or columns.")
    if isinstance(scenario, Scenario):
        sampling = scenario.plan.sampling
        counts = {
            "data.transfer.max_samples": sampling.num_samples if sampling else 0,
            "data.transfer.num_augmented": data.transfer.num_augmented or 0,
        }
        for key, count in counts.items():
            _check_fits(MIN_SAMPLE_BYTES * count, key, count, "Lower it.")


def _check_fits(num_bytes: int, key: str, value: object, remedy: str) -> None:
    limit = memory_limit()
    if num_bytes > limit:
        raise ScenarioError(
            f"$key is $value, which needs at least {format_bytes(num_bytes)} of memory, but this "
            f"machine allows {format_bytes(limit)}.",
            key=key,
            value=value,
            code="insufficient_memory",
            hint=f"{remedy} To try anyway, set {MEMORY_VARIABLE} to more.",
        )


def _file_sizes(scenario: AnyScenario) -> Iterator[int]:
    with suppress(FedkdError, OSError):  # The reader explains these.
        for source in resolve_sources(scenario.data.source):
            for file in source.input_files(("train", "test")).values():
                if file.suffix in _LOADED_SUFFIXES:
                    yield file.stat().st_size
