"""Fuzz tests for the JSON Lines and Parquet readers."""

import json
import random
from datetime import date
from decimal import Decimal
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import ColumnNames
from fedkd.errors import DataError

VALUES: tuple[Any, ...] = (
    *(None, True, 0, 1, -1, 2**70, 0.5, 1.0, float("nan"), float("inf"), "", " ", "a", "b", "1.0"),
    *("\0", "\ud800", "\u200b", "\u202eabc", "😀", "x" * 200_000, [], ["a"], {}, {"a": 1}, [[1]]),
)
CLASSES = b'{"info": {"features": {"label": {"_type": "ClassLabel", "names": ["no", "yes"]}}}}'
COLUMNS = (
    pa.array(["one", "two", None]),
    pa.array([b"one", b"\xff", b""]),
    pa.array([0, 1, None], pa.int64()),
    pa.array([2**64 - 1, 0, 1], pa.uint64()),
    pa.array([0.0, 1.0, float("nan")]),
    pa.array([True, False, None]),
    pa.array([["a"], [], None]),
    pa.array([{"a": 1}, None, {"a": 2}]),
    pa.array(["a", "b", "a"]).dictionary_encode(),
    pa.array([date(1, 1, 1), date(9999, 12, 31), None]),
    pa.array([Decimal("1.0"), Decimal("2.5"), None]),
    pa.nulls(3),
    pa.array([10**18, -(10**18), 0], pa.timestamp("ns", "UTC")),
    pa.array([1, 2, 3], pa.duration("us")),
)


def json_lines(rng: random.Random) -> bytes:
    rows = [
        {
            key: rng.choice(VALUES) if rng.random() < 0.2 else f"{key} {n % 2}"
            for key in ("text", "label", "domain")
            if rng.random() < 0.95
        }
        for n in range(9)
    ]
    lines = [json.dumps(rng.choice(VALUES) if rng.random() < 0.05 else row) for row in rows]
    return "\n".join(lines).encode()


def parquet(rng: random.Random) -> bytes:
    names = ("text", "label", "domain", "text", "")
    columns = {name: rng.choice(COLUMNS) for name in rng.sample(names, rng.randint(1, 4))}
    table = pa.table(columns)
    if rng.random() < 0.3:
        metadata = rng.choice([b"", b"{", b"[]", b'{"info": 1}', CLASSES, CLASSES])
        table = table.replace_schema_metadata({b"huggingface": metadata})
    output = pa.BufferOutputStream()
    pq.write_table(table, output)
    return output.getvalue().to_pybytes()


def corrupt(content: bytes, rng: random.Random) -> bytes:
    """Randomly truncate the content, overwrite some bytes, or leave it unchanged."""
    changed = bytearray(content)
    if rng.random() < 0.3:
        del changed[rng.randrange(len(changed) + 1) :]
    for _ in range(rng.choice([0, 0, 1, 9]) if changed else 0):
        changed[rng.randrange(len(changed))] = rng.randrange(256)
    return bytes(changed)


@pytest.mark.slow
@pytest.mark.parametrize(
    "trials", [pytest.param(150, id="some"), pytest.param(1000, id="many", marks=pytest.mark.soak)]
)
@pytest.mark.parametrize(("suffix", "write"), [(".jsonl", json_lines), (".parquet", parquet)])
def test_fuzzed_file_loads_or_raises_data_error(tmp_path: Path, suffix, write, trials: int) -> None:
    rng, read = random.Random(trials), 0
    for trial in range(trials):
        file = tmp_path / f"file{suffix}"
        # The file's length depends on Arrow's version, and must not change the next trial.
        file.write_bytes(corrupt(write(rng), random.Random(trial)))
        on_bad_rows = rng.choice(("drop", "error"))
        columns = ColumnNames("text", "label", None, on_bad_rows=on_bad_rows)
        try:
            table, _ = read_table(file, "file", columns)
        except DataError as error:
            assert error.key or error.code, trial
        else:
            read += 1
            assert len(table.inputs) == len(table.label or ()) and all(table.inputs)
    assert 0 < read < trials
