"""Answers of earlier rounds stand in for those of absent parties, and for no others."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest

from fedkd.aggregation.blocks import read_teachers
from fedkd.protocol.release import Release
from fedkd.run_folder import RunFolder
from server.classification.protocol import Answers, ProtocolSettings
from server.classification.recall import forget_recalled, recall_answers
from server.store import PublicSet
from tests.system.small import PowerCutError

PUBLIC = [PublicSet(name, ["one", "two", "three"], 10) for name in ("transfer", "test")]
SETTINGS = ProtocolSettings(("a", "b"), 1, ("no", "yes"), *PUBLIC, bias_inputs=None)


def answer(folder: RunFolder, **shares: float) -> Answers:
    """Return what a round came to whose parties have answered so; both have trained teachers."""
    stores = SETTINGS.stores(folder)
    for store in stores:
        for party, share in shares.items():
            probs = np.tile(np.float32([share, 1 - share]), (3, 1))
            store.add(party, Release("probabilities", {"probs": probs}, "", "", (0, 3)), (0, 3))
    return Answers.read(*stores, sizes={"a": 5, "b": 7}, vectors=(), teachers={})


def recall(answers: Answers, before: Answers, folder: RunFolder) -> list[float]:
    answers = recall_answers(answers, before, folder=folder, settings=SETTINGS)
    assert answers.sizes == {"a": 5, "b": 7}
    return [float(probs[0, 0]) for probs in read_teachers(answers.transfer, slice(0, 1))]


def test_a_party_that_learnt_and_then_fell_silent_counts_with_its_last_answers(tmp_path):
    first, second = RunFolder(tmp_path).at_round(0), RunFolder(tmp_path).at_round(1)
    before, now = answer(first, a=0.25, b=0.5), answer(second, a=0.75)
    assert recall(now, before, second) == pytest.approx([0.75, 0.5], abs=1e-5)


def test_half_recalled_answers_are_not_taken_for_new_ones(tmp_path, monkeypatch):
    """Later answers would be written into them, and so into those of the earlier round."""
    first, second = RunFolder(tmp_path).at_round(0), RunFolder(tmp_path).at_round(1)
    before, now, link = answer(first, a=0.25, b=0.5), answer(second, a=0.75), os.link

    def cut(source: str, target: str) -> None:
        link(source, target)
        raise PowerCutError

    monkeypatch.setattr(os, "link", cut)
    with pytest.raises(PowerCutError):
        recall(now, before, second)
    forget_recalled(second)
    assert [path.name for path in second.intake.iterdir()] == ["a"]


@pytest.mark.parametrize("after", range(4))
def test_neither_are_those_that_a_kill_has_left_half_forgotten(after, tmp_path, monkeypatch):
    first, second = RunFolder(tmp_path).at_round(0), RunFolder(tmp_path).at_round(1)
    recall(answer(second, a=0.75), answer(first, a=0.25, b=0.5), second)
    unlink, scandir, left = os.unlink, os.scandir, [after]

    def cut(*asked: Any, **others: Any) -> None:
        if not left[0]:
            raise PowerCutError
        left[0] -= 1
        unlink(*asked, **others)

    @contextmanager
    def by_name(folder: Any) -> Iterator[Iterator[os.DirEntry[str]]]:
        """File systems list files in any order."""
        with scandir(folder) as entries:
            yield iter(sorted(entries, key=lambda entry: entry.name))

    monkeypatch.setattr(os, "scandir", by_name)
    with monkeypatch.context() as patch, pytest.raises(PowerCutError):
        patch.setattr(os, "unlink", cut)
        forget_recalled(second)
    forget_recalled(second)
    assert not any((second.intake / "b").glob("*"))
