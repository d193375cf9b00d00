"""Answers of earlier rounds stand in for those of absent clients, and for no others."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import pytest

from fedkd.aggregation.chunks import read_teachers
from fedkd.protocol.release import Release
from fedkd.run_directory import RunDirectory
from server.classification.protocol import ClientReplies, ProtocolSettings
from server.classification.stale_predictions import add_stale_predictions, clear_stale_predictions
from server.store import PublicSet
from tests.system.small import PowerCutError

PUBLIC = [PublicSet(name, ["one", "two", "three"], 10) for name in ("transfer", "test")]
SETTINGS = ProtocolSettings(("a", "b"), 1, ("no", "yes"), *PUBLIC, num_bias_inputs=None)


def answer(folder: RunDirectory, **shares: float) -> ClientReplies:
    """Return what a round came to whose clients have answered so; both have trained teachers."""
    stores = SETTINGS.stores(folder)
    for store in stores:
        for client, share in shares.items():
            probs = np.tile(np.float32([share, 1 - share]), (3, 1))
            store.add(client, Release("probabilities", {"probs": probs}, "", "", (0, 3)), (0, 3))
    return ClientReplies.read(*stores, sizes={"a": 5, "b": 7}, vectors=(), teacher_metrics={})


def recall(answers: ClientReplies, before: ClientReplies, folder: RunDirectory) -> list[float]:
    answers = add_stale_predictions(answers, before, folder=folder, settings=SETTINGS)
    assert answers.client_sizes == {"a": 5, "b": 7}
    return [float(probs[0, 0]) for probs in read_teachers(answers.transfer, slice(0, 1))]


def test_a_client_that_learned_and_then_fell_silent_counts_with_its_last_answers(tmp_path):
    first, second = RunDirectory(tmp_path).at_round(0), RunDirectory(tmp_path).at_round(1)
    before, now = answer(first, a=0.25, b=0.5), answer(second, a=0.75)
    assert recall(now, before, second) == pytest.approx([0.75, 0.5], abs=1e-5)


def test_half_recalled_answers_are_not_taken_for_new_ones(tmp_path, monkeypatch):
    """Later answers would be written into them, and so into those of the earlier round."""
    first, second = RunDirectory(tmp_path).at_round(0), RunDirectory(tmp_path).at_round(1)
    before, now, link = answer(first, a=0.25, b=0.5), answer(second, a=0.75), os.link

    def cut(source: str, target: str) -> None:
        link(source, target)
        raise PowerCutError

    monkeypatch.setattr(os, "link", cut)
    with pytest.raises(PowerCutError):
        recall(now, before, second)
    clear_stale_predictions(second)
    assert [path.name for path in second.transfer_predictions.iterdir()] == ["a"]


@pytest.mark.parametrize("after", range(4))
def test_neither_are_those_that_a_kill_has_left_half_forgotten(after, tmp_path, monkeypatch):
    first, second = RunDirectory(tmp_path).at_round(0), RunDirectory(tmp_path).at_round(1)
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
        clear_stale_predictions(second)
    clear_stale_predictions(second)
    assert not any((second.transfer_predictions / "b").glob("*"))
