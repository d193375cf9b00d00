"""A teacher that is trained anew, or a policy that changes: no old answer leaves, none is free."""

from __future__ import annotations

import shutil
from pathlib import Path

import numpy as np
import pytest
from flwr.app import RecordDict

from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd._utils.arrays import GenericArray
from fedkd._utils.files import read_rows, write_rows
from fedkd.privacy.accountant import PrivacyEvent, epsilon_rdp
from fedkd.privacy.ledger import read_ledger
from fedkd.protocol.messages import parse_release, refusal_reason
from fedkd.protocol.release import fingerprint
from tests.clients.conftest import DeployedClient

RUN = "aaaaaaaaaaaa/0"


def remove_teacher(home: Path) -> None:
    """What the refusals advise."""
    shutil.rmtree(home / "teacher")
    (home / "teacher.json").unlink()


def answers(content: RecordDict, request: str) -> GenericArray:
    return parse_release(content, request).arrays["probs"]


def events(client: DeployedClient) -> list[dict[str, object] | None]:
    return [entry["event"] for entry in read_ledger(client.state / "ledger.jsonl")]


def test_a_teacher_trained_on_other_rows_is_paid_for_again(deployed):
    deployed.protect(RUN, epsilon=9, mechanism={"name": "gaussian", "noise_scale": 20.0})
    first, home = deployed.ask(RUN, "query.predict", "a"), deployed.home(RUN)
    remove_teacher(home)
    same = deployed.ask(RUN, "query.predict", "a")
    np.testing.assert_array_equal(answers(first, "a"), answers(same, "a"))
    assert len(events(deployed)) == 1, "the same rows and seed give the same teacher"
    remove_teacher(home)
    rows = {name: column[1:] for name, column in read_rows(home / "private.jsonl").items()}
    write_rows(home / "private.jsonl", rows)
    other = parse_release(deployed.ask(RUN, "query.predict", "a"), "a")
    assert not np.array_equal(other.arrays["probs"], answers(first, "a"))
    paid = PrivacyEvent("gaussian", 20 / 2**0.5, 50)
    assert events(deployed) == [paid.to_dict()] * 2
    assert other.epsilon_spent == pytest.approx(epsilon_rdp([paid] * 2, 1e-5))


def test_labels_that_are_equal_by_chance_are_paid_for(deployed):
    """A server could else ask row by row, and get most answers of a new teacher for nothing."""
    deployed.protect(RUN, mechanism={"name": "randomized-response", "epsilon_per_query": 12.0})

    def ask_row_by_row() -> list[int]:
        blocks = [(f"row {row}", {"start": row, "stop": row + 1}) for row in range(10)]
        replies = [
            (deployed.ask(RUN, "query.predict", name, **rows), name) for name, rows in blocks
        ]
        return [int(answers(*reply).argmax()) for reply in replies]

    first, home = ask_row_by_row(), deployed.home(RUN)
    remove_teacher(home)
    rows = {name: column[1:] for name, column in read_rows(home / "private.jsonl").items()}
    write_rows(home / "private.jsonl", rows)
    assert any(map(int.__eq__, first, ask_row_by_row()))
    assert len(events(deployed)) == 20 and None not in events(deployed)


MECHANISMS = {
    "trained without noise": {"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 2},
    "sub-teachers": {"name": "pate", "noise_scale": 4.0, "num_teachers": 3},
}


@pytest.mark.slow
@pytest.mark.parametrize("told", MECHANISMS)
def test_answers_of_an_unprotected_teacher_never_leave_under_a_mechanism(
    told, deployed, prepared, tmp_path
):
    home = deployed.home(RUN)
    client = load_client(home)
    public_id = fingerprint(client.public_texts("transfer"))
    unprotected = (
        ClassifierClient(client).release_predictions("transfer", (0, 50), public_id).arrays["probs"]
    )
    deployed.protect(RUN, mechanism=MECHANISMS[told])
    reason = refusal_reason(deployed.ask(RUN, "query.predict", "a"))
    assert told in reason and "removing teacher/ and teacher.json" in reason
    remove_teacher(home)
    protected = answers(deployed.ask(RUN, "query.predict", "a"), "a")
    # A client with the same key that never had another teacher.
    pristine = DeployedClient(tmp_path / "pristine" / "state", prepared)
    pristine.protect(RUN, mechanism=MECHANISMS[told])
    shutil.copy(deployed.state / "noise.key", pristine.state / "noise.key")
    np.testing.assert_array_equal(protected, answers(pristine.ask(RUN, "query.predict", "a"), "a"))
    assert not np.array_equal(protected, unprotected)
    assert None not in events(deployed)
