"""Tests for the server's checkpoint of client replies."""

import numpy as np
import pytest

from fedkd.aggregation.chunks import read_teachers
from fedkd.federation.protocol.release import Release
from fedkd.federation.run_directory import RunDirectory
from server.release_store import PublicSet
from server.steps.teacher_replies import (
    ClientReplies,
    ProtocolSettings,
    read_checkpoint,
    write_checkpoint,
)
from tests.errors import codes

PUBLIC = [PublicSet(name, ["one", "two", "three"], 10) for name in ("transfer", "test")]
SETTINGS = ProtocolSettings(("no", "yes"), *PUBLIC, num_bias_inputs=None)


@pytest.fixture
def folder(tmp_path) -> RunDirectory:
    """Create a checkpoint that includes clients "a" and "b" but excludes "late"."""
    folder = RunDirectory(tmp_path)
    predictions = []
    for store in SETTINGS.stores(folder):
        for client, prob in (("a", 0.25), ("b", 0.5), ("late", 1.0)):
            probs = np.tile(np.float32([prob, 1 - prob]), (3, 1))
            release = Release("probabilities", {"probs": probs}, store.public.id, "l", (0, 3))
            store.add(client, release, (0, 3))
        predictions.append(store.load_predictions({"a": 5, "b": 7}))
    teachers = {"a": {"accuracy": 0.5}, "b": {}}
    write_checkpoint(
        folder, ClientReplies(*predictions, teacher_metrics=teachers, client_sizes={"a": 5, "b": 7})
    )
    return folder


def test_checkpoint_restores_replies_of_participating_clients(folder):
    replies = read_checkpoint(folder, SETTINGS)
    assert replies is not None
    assert replies.transfer.clients == replies.test.clients == ("a", "b")
    assert replies.client_sizes == {"a": 5, "b": 7} and replies.teacher_metrics["a"] == {
        "accuracy": 0.5
    }
    first_probs = [probs[0, 0] for probs in read_teachers(replies.test, slice(0, 1))]
    np.testing.assert_allclose(first_probs, [0.25, 0.5], atol=1e-5)


def test_missing_checkpoint_returns_none(tmp_path):
    assert read_checkpoint(RunDirectory(tmp_path), SETTINGS) is None


@pytest.mark.parametrize("damage", ["change", "remove", "truncate"])
def test_checkpoint_with_modified_predictions_is_discarded(damage, folder):
    file = folder.test_predictions / "b" / "probs.npy"
    data = file.read_bytes()
    if damage == "remove":
        file.unlink()
    else:
        file.write_bytes(data[:-8] if damage == "truncate" else data[:-1] + b"\0")
    assert read_checkpoint(folder, SETTINGS) is None
    # All stored predictions must be deleted, so that they are requested again.
    _, store = SETTINGS.stores(folder)
    assert store.missing_chunks("a") == store.missing_chunks("b") == ((0, 3),)
    assert codes(folder.warnings()) == ["checkpoint_mismatch"]


def test_checkpoint_ignores_files_of_excluded_clients(folder):
    (folder.transfer_predictions / "late" / "probs.npy").unlink()
    assert read_checkpoint(folder, SETTINGS) is not None
