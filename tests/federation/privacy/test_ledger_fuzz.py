"""Fuzz tests: a corrupt or forged ledger must either load or raise a ``FedkdError``."""

import hashlib
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd.app.report.terminal.ledger import print_ledger
from fedkd.errors import FedkdError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.budget import open_budget, start_new_budget
from fedkd.federation.privacy.ledger import metrics_entry, open_ledger
from fedkd.federation.privacy.ledger_comparison import (
    check_ledgers_match,
    check_signatures,
    compare_ledgers,
)
from tests.federation.privacy.entries import entry

VALUES = (
    *(
        None,
        "",
        "x\x00\ud800",
        -1,
        0,
        2**70,
        1e308,
        float("nan"),
        True,
        [],
        [1],
        [3, 1],
        [0, 2**70],
    ),
    *({}, {"name": "gaussian"}, {"name": "gaussian", "noise": 0}, {"name": [], "noise": "1"}),
    {"events": [{"name": "laplace", "noise": 1.0}], "units": ["x"], "num_samples": 1, "bytes": 1},
)


@pytest.fixture(scope="module")
def root(tmp_path_factory) -> Path:
    """A client state directory with a ledger and ``spent.json``."""
    root = tmp_path_factory.mktemp("root")
    budget = open_budget(root, "aaaaaaaaaaaa/0")
    budget.record(
        budget.tag_entry(metrics_entry("a", "describe/0", "describe", ["num_samples"], b"content"))
    )
    for index in range(4):
        cost = PrivacyEvent("gaussian", 5.0, 4)
        budget.record(budget.tag_entry(entry(index, event=cost, total=index + 1.0), "noise"))
        if index == 1:
            start_new_budget(root, "a", "other rows", ["a text"])
    return root


def damage(text: bytes, generator: np.random.Generator) -> bytes:
    """Simulate disk corruption by replacing, deleting or repeating bytes."""
    start, length = int(generator.integers(len(text))), int(generator.geometric(0.05))
    noise = generator.integers(256, size=length, dtype=np.uint8).tobytes()
    inserted = (noise, b"", text[start : start + length] * 2, b"\n", b"[" * 100_000)
    return text[:start] + inserted[generator.integers(5)] + text[start + length :]


def forge(text: bytes, generator: np.random.Generator) -> bytes:
    """Change or delete one field and recompute the hash chain."""
    lines = [json.loads(line) for line in text.splitlines()]
    line = lines[generator.integers(len(lines))]
    key = (*line, "opening_totals", "receipt")[generator.integers(len(line) + 2)]
    line[key] = VALUES[generator.integers(len(VALUES))]
    if generator.random() < 0.1:
        del line[key]
    previous = "0" * 64
    for line in lines:
        if key != "previous":
            line["previous"] = previous
        body = {name: line[name] for name in line if name not in ("hash", "receipt")}
        previous = hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()
        if key != "hash":
            line["hash"] = previous
    return "".join(json.dumps(line) + "\n" for line in lines).encode()


def spend(root: Path) -> None:
    """Open the privacy budget and record a release, as a client does."""
    budget = open_budget(root, "bbbbbbbbbbbb/1")
    budget.record(
        budget.tag_entry(entry(9, event=PrivacyEvent("gaussian", 5.0, 4), total=9.0), "noise")
    )


def read(root: Path) -> None:
    """Print and verify the ledger, as ``fedkd ledger`` does."""
    comparison = compare_ledgers(root)
    print_ledger(comparison, entries=True)
    check_signatures(root / "ledger.jsonl", root)
    check_ledgers_match(comparison)


@pytest.mark.slow
def test_fuzzed_ledgers_raise_only_fedkd_errors(root, tmp_path, capsys):
    fuzz(range(100), root, tmp_path)


@pytest.mark.soak
def test_1000_fuzzed_ledgers_raise_only_fedkd_errors(root, tmp_path, capsys):
    num_errors = fuzz(range(1000), root, tmp_path)
    assert num_errors > 1000


def fuzz(seeds: range, root: Path, work_dir: Path) -> int:
    """Run every ledger operation on one mutated copy per seed and return the error count."""
    num_errors = 0
    for index in seeds:
        generator = np.random.default_rng(index)
        client_dir = shutil.copytree(root, work_dir / str(index))
        mutate = (damage, forge)[index % 2]
        file = client_dir / ("spent.json" if index % 10 == 0 else "ledger.jsonl")
        file.write_bytes(mutate(file.read_bytes(), generator))
        operations: tuple[Callable[[Path], Any], ...] = (
            *(read, spend),
            lambda client_dir: start_new_budget(client_dir, "a", "a damaged ledger", ["a text"]),
            spend,
        )
        for operation in operations:
            try:
                operation(client_dir)
            except FedkdError as error:
                assert str(error)
                num_errors += 1
        open_ledger.cache_clear()
        shutil.rmtree(client_dir)
    return num_errors
