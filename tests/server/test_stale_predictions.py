"""Tests for reusing an absent client's predictions from an earlier round."""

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


def store_replies(folder: RunDirectory, **first_class_probs: float) -> ClientReplies:
    """Store constant predictions for the given clients and return the round's replies."""
    stores = SETTINGS.stores(folder)
    for store in stores:
        for client, prob in first_class_probs.items():
            probs = np.tile(np.float32([prob, 1 - prob]), (3, 1))
            store.add(client, Release("probabilities", {"probs": probs}, "", "", (0, 3)), (0, 3))
    return ClientReplies.read(*stores, sizes={"a": 5, "b": 7}, teacher_metrics={})


def merge_stale(replies: ClientReplies, before: ClientReplies, folder: RunDirectory) -> list[float]:
    replies = add_stale_predictions(replies, before, folder=folder, settings=SETTINGS)
    assert replies.client_sizes == {"a": 5, "b": 7}
    return [float(probs[0, 0]) for probs in read_teachers(replies.transfer, slice(0, 1))]


def test_absent_client_contributes_its_previous_predictions(tmp_path):
    first, second = RunDirectory(tmp_path).at_round(0), RunDirectory(tmp_path).at_round(1)
    before, now = store_replies(first, a=0.25, b=0.5), store_replies(second, a=0.75)
    assert merge_stale(now, before, second) == pytest.approx([0.75, 0.5], abs=1e-5)


def test_hard_links_to_previous_round_predictions_are_cleared_after_crash(tmp_path, monkeypatch):
    """Writing new predictions to a leftover hard link would corrupt the earlier round."""
    first, second = RunDirectory(tmp_path).at_round(0), RunDirectory(tmp_path).at_round(1)
    before, now, link = store_replies(first, a=0.25, b=0.5), store_replies(second, a=0.75), os.link

    def crash(source: str, target: str) -> None:
        link(source, target)
        raise PowerCutError

    monkeypatch.setattr(os, "link", crash)
    with pytest.raises(PowerCutError):
        merge_stale(now, before, second)
    clear_stale_predictions(second)
    assert [path.name for path in second.transfer_predictions.iterdir()] == ["a"]


@pytest.mark.parametrize("after", range(4))
def test_clearing_stale_predictions_resumes_after_crash(after, tmp_path, monkeypatch):
    first, second = RunDirectory(tmp_path).at_round(0), RunDirectory(tmp_path).at_round(1)
    merge_stale(store_replies(second, a=0.75), store_replies(first, a=0.25, b=0.5), second)
    unlink, scandir, remaining = os.unlink, os.scandir, [after]

    def crash(*args: Any, **kwargs: Any) -> None:
        if not remaining[0]:
            raise PowerCutError
        remaining[0] -= 1
        unlink(*args, **kwargs)

    @contextmanager
    def sorted_scandir(folder: Any) -> Iterator[Iterator[os.DirEntry[str]]]:
        """Make the order of directory entries deterministic."""
        with scandir(folder) as entries:
            yield iter(sorted(entries, key=lambda entry: entry.name))

    monkeypatch.setattr(os, "scandir", sorted_scandir)
    with monkeypatch.context() as patch, pytest.raises(PowerCutError):
        patch.setattr(os, "unlink", crash)
        clear_stale_predictions(second)
    clear_stale_predictions(second)
    assert not any((second.transfer_predictions / "b").glob("*"))
