"""What a server could learn by rounds beyond what a client's policy allows, and does not."""

from __future__ import annotations

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedkd._utils.files import read_json, write_json
from fedkd.classification.policies import restrict_policy
from fedkd.protocol.messages import (
    parse_description,
    parse_metrics,
    parse_release,
    refusal_reason,
)
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.subclass.query import encode_membership
from tests.clients.test_teacher_changes import remove_teacher
from tests.system.small import small

ROWS, LABELS = 150, 7
RUNS = "aaaaaaaaaaaa/0", "bbbbbbbbbbbb/0"


@pytest.fixture
def teach(deployed):
    """Let the client's teacher of a run learn that one label is likely everywhere."""

    def send(run, likely, **rounds):
        file = deployed.home(run) / "client.json"
        write_json(file, read_json(file) | {"rounds": {"count": 2, **rounds}})
        probs = np.full((ROWS, LABELS), 0.1 / (LABELS - 1), np.float16)
        probs[:, likely] = 0.9
        fields = {"first": 0, "last": ROWS, "start": 0, "probs": encode_membership(probs)}
        reply = deployed.ask(run, "train.codistill", "codistill", round_number=1, **fields)
        assert parse_metrics(reply) == {"num_samples": ROWS}

    return send


def test_a_digest_of_no_round_tells_nothing_of_the_first_training(deployed):
    """How many epochs that took depends on private rows."""
    deployed.protect(RUNS[0], epsilon=9, mechanism={"name": "gaussian", "noise_scale": 20.0})
    reply = deployed.ask(RUNS[0], "train.codistill")
    assert "be one that this client has agreed to" in str(parse_description(reply)["refused"])


def test_two_digests_never_meet_the_same_noise(deployed, teach):
    """Else what two runs of one seed answer would differ by private gradients alone."""
    steps = []
    for likely, run in enumerate(RUNS):
        remove_teacher(deployed.home(run))
        deployed.protect(
            run,
            allow_codistillation=True,
            mechanism={"name": "dp-sgd", "noise_multiplier": 50.0, "steps": 1},
        )
        assert refusal_reason(deployed.ask(run, "train.teacher")) is None
        teach(run, likely)
        home = deployed.home(run) / "rounds" / "1"
        before, after = (
            load_file(next((home / name).glob("*.safetensors"))) for name in ("digested", "teacher")
        )
        steps.append(np.concatenate([(after[k] - before[k]).ravel() for k in sorted(after)]))
    assert abs(np.corrcoef(steps)[0, 1]) < 0.5


def test_two_lists_of_labels_never_meet_the_same_noise(deployed):
    """A label that no row has changes every gradient, and nothing else of a training."""
    teachers = []
    labels = read_json(deployed.home(RUNS[0]) / "client.json")["class_names"]
    for run, unused in ((RUNS[0], []), (RUNS[0], []), (RUNS[1], ["zeal"])):
        home = deployed.home(run)
        remove_teacher(home)
        config = read_json(home / "client.json")
        write_json(home / "client.json", config | {"class_names": labels + unused})
        deployed.protect(run, mechanism={"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 1})
        assert refusal_reason(deployed.ask(run, "train.teacher")) is None
        weights = load_file(next((home / "teacher").glob("*.safetensors")))["weight"]
        teachers.append(weights[:, :LABELS].ravel())
    first, again, other = teachers
    assert np.array_equal(first, again) and abs(np.corrcoef(first, other)[0, 1]) < 0.5


def test_what_an_unprotected_teacher_became_never_answers_for_a_protected_one(deployed, teach):
    run = RUNS[0]
    deployed.protect(run, allow_codistillation=True)
    teach(run, 1, private_training="first-round")
    deployed.protect(
        run,
        allow_codistillation=True,
        mechanism={"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 2},
    )
    remove_teacher(deployed.home(run))
    later, first = (
        parse_release(deployed.ask(run, "query.predict", name, round_number=number), name)
        for name, number in (("later", 1), ("first", 0))
    )
    assert later.privacy_cost.unit == "record"
    np.testing.assert_array_equal(later.arrays["probs"], first.arrays["probs"])
    assert not (deployed.home(run) / "rounds").exists()


def test_who_lists_requests_without_digests_refuses_each_and_stays_in_the_rounds(tmp_path):
    scenario = small(tmp_path, method=[{"name": "cross-entropy"}], rounds={"count": 2})
    allowed = ("describe", "train", "predict_transfer")
    policy = restrict_policy(
        PrivacyPolicy(allowed_requests=allowed, allow_codistillation=True), scenario
    )
    assert (
        policy.allowed_requests == (*allowed, "codistill") and policy.allow_codistillation is False
    )
