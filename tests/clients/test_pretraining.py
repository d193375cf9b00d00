"""What a client does with labeled rows of the server's, which its teacher learns first."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from clients.client import load_client
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.models.serialization import WEIGHTS_FILE
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import parse_metrics, refusal_reason
from fedkd.scenario.privacy import PrivacyPolicy
from tests.clients.conftest import Ask
from tests.clients.test_teacher_changes import remove_teacher

PRIVATE = {"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 2}


@pytest.fixture
def rows(folder) -> dict[str, list[Any]]:
    """Labeled rows that another client happens to hold, for a first client that has agreed."""
    file = folder.client(0) / "client.json"
    write_json(file, read_json(file) | {"pretrain_teacher": True})
    columns = read_rows(folder.client(1) / "private.jsonl")
    return {name: values[:60] for name, values in columns.items()}


def send(ask: Ask, labeled: dict[str, list[Any]], start: int = 0, stop: int = 60, **changes: Any):
    fields = {
        "texts": json.dumps(labeled["text"][start:stop]),
        "labels": json.dumps(labeled["label"][start:stop]),
        "num_samples": len(labeled["text"]),
        "start": start,
    }
    return ask("query.labeled", f"labeled/{start}", **fields | changes)


def teacher_after(ask: Ask, folder, rows: dict[str, list[Any]] | None) -> str:
    """Return the digest of the teacher that follows from these rows."""
    for name in ("labeled.jsonl", "teacher.json"):
        (folder.client(0) / name).unlink(missing_ok=True)
    if rows is not None:
        assert parse_metrics(send(ask, rows, 0, 999)) == {"num_samples": len(rows["text"])}
    assert refusal_reason(ask("train.teacher")) is None
    return load_client(folder.client(0)).teacher_hash


def test_rows_count_once_all_are_there(rows, ask, folder):
    alone = teacher_after(ask, folder, None)
    (folder.client(0) / "teacher.json").unlink()
    assert parse_metrics(send(ask, rows, 0, 40)) == {"num_samples": 40}
    assert refusal_reason(ask("train.teacher")) is None
    assert load_client(folder.client(0)).teacher_hash == alone
    assert parse_metrics(send(ask, rows, 0, 40)) == {"num_samples": 40}, "it may come again"
    assert parse_metrics(send(ask, rows, 40)) == {"num_samples": 60}
    (folder.client(0) / "teacher.json").unlink()
    assert refusal_reason(ask("train.teacher")) is None
    taught = load_client(folder.client(0)).teacher_hash
    assert taught != alone and taught == teacher_after(ask, folder, rows)


def test_own_test_rows_are_never_learned(rows, ask, folder):
    tested = read_rows(folder.client(0) / "test.jsonl")["text"][:9]
    planted = {"text": [t.upper() for t in tested] + rows["text"], "label": [0] * 9 + rows["label"]}
    assert teacher_after(ask, folder, planted) == teacher_after(ask, folder, rows)


def test_under_a_guarantee_nothing_that_leaves_depends_on_test_rows(rows, ask, folder):
    """They are not what is protected: a teacher that left some out would tell which."""
    write_policy(folder.client(0), PrivacyPolicy(mechanism=PRIVATE))
    one = teacher_after(ask, folder, rows)
    (folder.client(0) / "test.jsonl").write_text(
        json.dumps({"text": rows["text"][0], "label": 0}) + "\n"
    )
    assert teacher_after(ask, folder, rows) == one
    assert (folder.client(0) / "pretrained").is_dir()


def test_private_training_does_not_cover_what_was_learned_in_public(rows, ask, folder):
    """The noise of a whole step, which suits weights of 0, would."""
    write_policy(folder.client(0), PrivacyPolicy(mechanism=PRIVATE))
    home, moved = folder.client(0), []
    for labeled in (None, rows):
        teacher_after(ask, folder, labeled)
        after = load_file(home / "teacher" / WEIGHTS_FILE)["weight"]
        begun = home / "pretrained" / WEIGHTS_FILE
        before = load_file(begun)["weight"] if labeled else np.zeros_like(after)
        moved.append((after - before).std())
    assert moved[1] == pytest.approx(0.1 * moved[0], rel=0.1)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"labels": json.dumps([7] * 60)}, "be numbers below 7"),
        ({"labels": json.dumps([True] * 60)}, "be numbers below 7"),
        ({"labels": "[1]"}, "be texts with a label each"),
        ({"texts": json.dumps([["a"]] * 60)}, "be texts with a label each"),
        ({"texts": "[" * 100_000}, "be JSON"),
        ({"start": 1}, "follow the rows that are there"),
        ({"num_samples": 59}, "follow the rows that are there"),
    ],
)
def test_what_are_no_labeled_rows_is_refused(changes, reason, rows, ask, folder):
    assert reason in str(refusal_reason(send(ask, rows, **changes)))
    assert not list(folder.client(0).glob("labeled*"))


def test_policy_has_the_last_word(rows, ask, folder, deployed):
    write_policy(folder.client(0), PrivacyPolicy(allow_pretraining=False))
    assert "allow_pretraining" in str(refusal_reason(send(ask, rows)))
    run = "aaaaaaaaaaaa/0"
    remove_teacher(deployed.home(run))

    def real(*asked: Any, **fields: Any):
        return deployed.ask(run, *asked, **fields)

    assert "agreed scenario" in str(refusal_reason(send(real, rows)))
    file = deployed.home(run) / "client.json"
    write_json(file, read_json(file) | {"pretrain_teacher": True})
    assert "allow_pretraining" in str(refusal_reason(send(real, rows)))
    deployed.protect(run, allow_pretraining=True)
    assert parse_metrics(send(real, rows)) == {"num_samples": 60}
