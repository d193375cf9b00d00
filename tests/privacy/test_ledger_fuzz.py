"""Damaged and forged ledgers: whoever reads one gets totals or a message, never a traceback."""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd.errors import FedkdError
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.budget import open_budget, start_new_budget
from fedkd.privacy.ledger import metrics_entry, open_ledger
from fedkd.privacy.ledger_comparison import check_ledgers_match, check_signatures, compare_ledgers
from fedkd.report.terminal.ledger import print_ledger
from tests.privacy.test_ledger import entry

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
    """A client's root with a ledger and ``spent.json``."""
    root = tmp_path_factory.mktemp("root")
    budget = open_budget(root, "aaaaaaaaaaaa/0")
    budget.record(
        budget.tag_entry(metrics_entry("a", "describe/0", "describe", ["num_samples"], b"content"))
    )
    for number in range(4):
        cost = PrivacyEvent("gaussian", 5.0, 4)
        budget.record(budget.tag_entry(entry(number, event=cost, total=number + 1.0), "noise"))
        if number == 1:
            start_new_budget(root, "a", "other rows", ["a text"])
    return root


def damage(text: bytes, generator: np.random.Generator) -> bytes:
    """Change a file as a bad disk does: flip, drop or repeat bytes."""
    start, length = int(generator.integers(len(text))), int(generator.geometric(0.05))
    noise = generator.integers(256, size=length, dtype=np.uint8).tobytes()
    inserted = (noise, b"", text[start : start + length] * 2, b"\n", b"[" * 100_000)
    return text[:start] + inserted[generator.integers(5)] + text[start + length :]


def forge(text: bytes, generator: np.random.Generator) -> bytes:
    """Change a value as somebody does who knows how lines are chained."""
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
    """What a client does before it answers, and after."""
    budget = open_budget(root, "bbbbbbbbbbbb/1")
    budget.record(
        budget.tag_entry(entry(9, event=PrivacyEvent("gaussian", 5.0, 4), total=9.0), "noise")
    )


def read(root: Path) -> None:
    """What ``fedkd ledger`` does."""
    comparison = compare_ledgers(root)
    print_ledger(comparison, entries=True)
    check_signatures(root / "ledger.jsonl", root)
    check_ledgers_match(comparison)


def test_fuzzed_ledgers_give_messages(root, tmp_path, capsys):
    fuzz(range(100), root, tmp_path)


@pytest.mark.soak
def test_a_thousand_fuzzed_ledgers_give_messages(root, tmp_path, capsys):
    refused = fuzz(range(1000), root, tmp_path)
    assert refused > 1000


def fuzz(numbers: range, root: Path, place: Path) -> int:
    """Use changed ledgers in every way there is; return how often that was refused in words."""
    refused = 0
    for number in numbers:
        generator = np.random.default_rng(number)
        home = shutil.copytree(root, place / str(number))
        change = (damage, forge)[number % 2]
        file = home / ("spent.json" if number % 10 == 0 else "ledger.jsonl")
        file.write_bytes(change(file.read_bytes(), generator))
        uses: tuple[Callable[[Path], Any], ...] = (
            *(read, spend),
            lambda home: start_new_budget(home, "a", "a damaged ledger", ["a text"]),
            spend,
        )
        for use in uses:
            try:
                use(home)
            except FedkdError as error:
                assert str(error)
                refused += 1
        open_ledger.cache_clear()
        shutil.rmtree(home)
    return refused
