"""What the clients answered outlives the server, unless its files are no longer the same."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.aggregation.chunks import read_teachers
from fedkd.protocol.release import Release
from fedkd.run_directory import RunDirectory
from server.classification.checkpoint import read_checkpoint, write_checkpoint
from server.classification.protocol import ClientReplies, ProtocolSettings
from server.store import PublicSet

PUBLIC = [PublicSet(name, ["one", "two", "three"], 10) for name in ("transfer", "test")]
SETTINGS = ProtocolSettings(("a", "b"), 2, ("no", "yes"), *PUBLIC, num_bias_inputs=None)


@pytest.fixture
def folder(tmp_path) -> RunDirectory:
    """A run folder in which two clients have answered, and "late" was left out."""
    folder = RunDirectory(tmp_path)
    intakes = []
    for store in SETTINGS.stores(folder):
        for client, share in (("a", 0.25), ("b", 0.5), ("late", 1.0)):
            probs = np.tile(np.float32([share, 1 - share]), (3, 1))
            given = Release("probabilities", {"probs": probs}, store.public.id, "l", (0, 3))
            store.add(client, given, (0, 3))
        intakes.append(store.load_predictions({"a": 5, "b": 7}))
    teachers = {"a": {"accuracy": 0.5}, "b": {}}
    write_checkpoint(
        folder, ClientReplies(*intakes, teacher_metrics=teachers, client_sizes={"a": 5, "b": 7})
    )
    return folder


def test_a_checkpoint_gives_back_the_answers_of_those_who_took_part(folder):
    answers = read_checkpoint(folder, SETTINGS)
    assert answers is not None
    assert answers.transfer.clients == answers.test.clients == ("a", "b")
    assert answers.client_sizes == {"a": 5, "b": 7} and answers.teacher_metrics["a"] == {
        "accuracy": 0.5
    }
    firsts = [probs[0, 0] for probs in read_teachers(answers.test, slice(0, 1))]
    np.testing.assert_allclose(firsts, [0.25, 0.5], atol=1e-5)


def test_without_a_checkpoint_everybody_is_asked(tmp_path):
    assert read_checkpoint(RunDirectory(tmp_path), SETTINGS) is None


@pytest.mark.parametrize("spoil", ["change", "remove", "cut"])
def test_files_that_changed_are_not_trusted(spoil, folder):
    file = folder.test_predictions / "b" / "probs.npy"
    data = file.read_bytes()
    if spoil == "remove":
        file.unlink()
    else:
        file.write_bytes(data[:-8] if spoil == "cut" else data[:-1] + b"\0")
    assert read_checkpoint(folder, SETTINGS) is None
    # Nothing of them is left that a further round would take for delivered.
    _, store = SETTINGS.stores(folder)
    assert store.missing_chunks("a") == store.missing_chunks("b") == ((0, 3),)
    assert any("had changed" in warning for warning in folder.warnings())


def test_what_came_of_clients_left_out_does_not_matter(folder):
    (folder.transfer_predictions / "late" / "probs.npy").unlink()
    assert read_checkpoint(folder, SETTINGS) is not None
