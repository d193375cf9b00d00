"""Store the results of a speed benchmark."""

from collections.abc import Sequence
from pathlib import Path

from benchmarks.evidence import Record, provenance, read_results, write_results

RESULTS = Path(__file__).resolve().parents[1] / "results"


def read_records(name: str) -> list[Record]:
    """Return the stored results of one benchmark."""
    return read_results(RESULTS / f"{name}.json")


def save_records(name: str, records: Sequence[Record], *key: str) -> None:
    """Store records with their release and machine, in place of those with the same ``key``."""
    stamp = provenance()
    merged = [*read_records(name), *(record | stamp for record in records)]
    latest = {tuple(record[field] for field in key): record for record in merged}
    write_results(RESULTS / f"{name}.json", list(latest.values()))
