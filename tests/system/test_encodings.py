"""Runs whose probabilities cross in fewer bytes: smaller messages, nearly the same students."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_json
from tests.system.small import run, small


@pytest.mark.parametrize(
    ("encoding", "names", "loss"),
    [("uint8", None, "square roots"), ("top-k", ("label", "code"), "3 most likely")],
)
def test_a_run_with_codes_gives_nearly_the_student_of_a_run_without(
    encoding: str, names: tuple[str, ...] | None, loss: str, honest, tmp_path: Path
) -> None:
    folder = run(small(tmp_path, release={"encoding": encoding, "top_k": 3}))
    for client in read_json(folder.result)["clients"]:
        stored = np.load(folder.transfer_predictions / client / "probs.npy", mmap_mode="r").dtype
        assert stored.names == names and (names or stored == np.uint8)
    released = [entry["processing"] for entry in folder.records("ledger") if entry["row_range"]]
    assert released and all(loss in made for made in released)
    whole, fewer = read_json(honest.result), read_json(folder.result)
    for client, counts in fewer["bytes"].items():
        assert counts["up"] < whole["bytes"][client]["up"]
    for method, scores in whole["methods"].items():
        accuracy = fewer["methods"][method]["accuracy"]
        assert accuracy == pytest.approx(scores["accuracy"], abs=0.05)
