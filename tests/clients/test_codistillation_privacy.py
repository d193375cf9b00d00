"""Tests that a server cannot use co-distillation to bypass a client's privacy policy."""

import numpy as np
import pytest
from safetensors.numpy import load_file

from fedkd._utils.files import read_json, write_json
from fedkd.federation.protocol.messages import (
    parse_metrics,
    parse_release,
    read_refusal,
)
from tests.clients.simulated import remove_teacher, set_algorithm
from tests.federation.step_requests import SEND, label_chunks

NUM_SAMPLES, NUM_CLASSES = 150, 7
RUNS = "aaaaaaaaaaaa/0", "bbbbbbbbbbbb/0"


@pytest.fixture
def codistill(deployed):
    """A function that co-distills a run's teacher from soft labels that favor one class."""

    def send(run, top_class, **rounds):
        set_algorithm(deployed.directory(run), rounds=2, **rounds)
        probs = np.full((NUM_SAMPLES, NUM_CLASSES), 0.1 / (NUM_CLASSES - 1), np.float16)
        probs[:, top_class] = 0.9
        deployed.request(run, SEND, **label_chunks("consensus", 1, probs)[0])
        reply = deployed.request(run, "codistill", "codistill", round_number=1)
        assert parse_metrics(reply) == {"num_samples": NUM_SAMPLES}

    return send


@pytest.mark.usefixtures("noisy_label")
def test_codistillation_request_for_round_zero_is_refused(deployed):
    """A reply would reveal the initial training's epoch count, which depends on private data."""
    deployed.set_policy(RUNS[0], epsilon=9, mechanism={"name": "noisy-label", "noise_scale": 20.0})
    set_algorithm(deployed.directory(RUNS[0]), rounds=2)
    reply = deployed.request(RUNS[0], "codistill")
    assert read_refusal(reply).key == "round"


def test_dp_sgd_noise_is_independent_for_different_consensus_labels(deployed, codistill):
    """Shared noise would cancel between two runs with one seed and expose private gradients."""
    steps = []
    for top_class, run in enumerate(RUNS):
        remove_teacher(deployed.directory(run))
        deployed.set_policy(
            run,
            allow=["defaults", "codistillation"],
            mechanism={"name": "dp-sgd", "noise_multiplier": 50.0, "steps": 1},
        )
        assert read_refusal(deployed.request(run, "train")) is None
        codistill(run, top_class)
        client_dir = deployed.directory(run) / "rounds" / "1"
        before, after = (
            load_file(next((client_dir / name).glob("*.safetensors")))
            for name in ("digested", "teacher")
        )
        steps.append(np.concatenate([(after[k] - before[k]).ravel() for k in sorted(after)]))
    assert abs(np.corrcoef(steps)[0, 1]) < 0.5


def test_dp_sgd_noise_is_independent_in_every_training(deployed):
    """Repeated noise would reveal that the data is the same, or cancel if the classes differ."""
    teachers = []
    class_names = read_json(deployed.directory(RUNS[0]) / "client.json")["class_names"]
    for run, unused in ((RUNS[0], []), (RUNS[0], []), (RUNS[1], ["zeal"])):
        client_dir = deployed.directory(run)
        remove_teacher(client_dir)
        config = read_json(client_dir / "client.json")
        write_json(client_dir / "client.json", config | {"class_names": class_names + unused})
        deployed.set_policy(run, mechanism={"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 1})
        assert read_refusal(deployed.request(run, "train")) is None
        weights = load_file(next((client_dir / "teacher").glob("*.safetensors")))["weight"]
        teachers.append(weights[:, :NUM_CLASSES].ravel())
    first, again, other = teachers
    assert (abs(np.corrcoef([first, again, other])[0, 1:]) < 0.5).all()


def test_codistilled_non_private_teacher_is_discarded_when_switching_to_dp_sgd(deployed, codistill):
    run = RUNS[0]
    deployed.set_policy(run, allow=["defaults", "codistillation"])
    codistill(run, 1, revisit_epochs=0)
    deployed.set_policy(
        run,
        allow=["defaults", "codistillation"],
        mechanism={"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 2},
    )
    remove_teacher(deployed.directory(run))
    later, first = (
        parse_release(deployed.request(run, "predict_transfer", name, round_number=index), name)
        for name, index in (("later", 1), ("first", 0))
    )
    assert later.privacy_cost.unit == "record"
    np.testing.assert_array_equal(later.arrays["probs"], first.arrays["probs"])
    assert not (deployed.directory(run) / "rounds").exists()
