"""Store each result with its release and machine, and resume interrupted measurements."""

import json
import os
import platform
import re
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

from packaging.version import Version

from fedkd import __version__
from fedkd._utils.files import slugify, write_text
from fedkd._utils.locks import file_lock
from fedkd.cache.keys import code_hash

Record = dict[str, Any]
REPORTS = Path(__file__).with_name("reports")
RESULTS = Path(__file__).with_name("results")


@cache
def provenance() -> Record:
    """Return what a record says of its origin: fedkd's release and source, and the machine."""
    cpu_info = Path("/proc/cpuinfo")
    text = cpu_info.read_text("utf-8") if cpu_info.exists() else ""
    model = re.search(r"^model name\s*: (.+)", text, re.MULTILINE)
    machine = f"{model[1] if model else platform.machine()}, {os.cpu_count()} cores"
    release = Version(__version__).base_version  # The hash tells development versions apart.
    return {"release": release, "code": code_hash()[:12], "machine": machine}


def read_results(file: Path) -> list[Record]:
    """Load existing results, if any, so that an interrupted benchmark can resume."""
    return json.loads(file.read_text("utf-8")) if file.exists() else []


def write_results(file: Path, results: Sequence[Record]) -> None:
    """Write the results as a JSON array with one record per line."""
    lines = ",\n".join(json.dumps(result, ensure_ascii=False) for result in results)
    write_text(file, f"[\n{lines}\n]\n")


def find_result(file: Path, key: Mapping[str, Any]) -> Record | None:
    """Return the record of this release that has all the fields of ``key``, if there is one."""
    fields = {**key, "release": provenance()["release"]}
    return next((record for record in read_results(file) if fields.items() <= record.items()), None)


def grid(**fields: Iterable[Any]) -> list[Record]:
    """Return every combination of the fields' values. The last field changes fastest.

    Example:
        >>> grid(seed=[0, 1], case=["adult"])
        [{'seed': 0, 'case': 'adult'}, {'seed': 1, 'case': 'adult'}]
    """
    return [dict(zip(fields, values, strict=True)) for values in product(*fields.values())]


def measure_missing(
    file: Path, keys: Iterable[Record], measure: Callable[..., Record]
) -> list[Record]:
    """Measure the records that ``file`` lacks, in order, and store each one at once.

    A record of another release counts as missing, and is replaced. Several processes may work on
    one file: each skips what another is measuring. A failure is printed and stores nothing, so that
    the next call tries again.

    Args:
        file: The stored results.
        keys: The fields that identify each record, such as ``{"case": "adult", "seed": 0}``.
        measure: Takes those fields as keyword arguments, and returns the record's other fields.
            The time that it takes is stored as ``cpu_seconds``, beside its :func:`provenance`.

    Returns:
        The keys whose measurement failed.
    """
    failed = []
    for key in keys:
        title = ", ".join(f"{name} {value}" for name, value in key.items())
        with ExitStack() as claim:
            try:
                claim.enter_context(file_lock(_lock_file(file, title), timeout=0))
            except BlockingIOError:
                continue
            if find_result(file, key) is not None:
                continue
            start = _cpu_seconds()
            try:
                record = key | measure(**key)
            except Exception:
                print(f"FAILED: {title}\n{traceback.format_exc()}", flush=True)
                failed.append(key)
                continue
            record |= {"cpu_seconds": round(_cpu_seconds() - start, 1), **provenance()}
            with file_lock(_lock_file(file, "write")):
                others = (r for r in read_results(file) if not key.items() <= r.items())
                results = [*others, record]
                write_results(file, sorted(results, key=lambda r: [r[name] for name in key]))
            print(f"{title}: {record['cpu_seconds']} CPU seconds", flush=True)
    return failed


def measure_or_exit(file: Path, keys: Iterable[Record], measure: Callable[..., Record]) -> None:
    """Call :func:`measure_missing`, and afterward exit with an error if any measurement failed."""
    if failed := measure_missing(file, keys, measure):
        raise SystemExit(f"These measurements failed: {failed}")


def _lock_file(file: Path, name: str) -> Path:
    return file.with_name(f".{file.stem}-{slugify(name)}.lock")


def _cpu_seconds() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system
