"""Tests for privacy accounting and cache invalidation after a teacher or policy changes."""

import numpy as np
import pytest
from flwr.app import RecordDict

from clients.client import Client, load_client
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.arrays import GenericArray
from fedkd._utils.json_lines import read_rows, write_rows
from fedkd.data.types.storage import fingerprint
from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import parse_release
from tests.clients.conftest import DeployedClient
from tests.clients.simulated import remove_teacher
from tests.errors import assert_refused

RUN = "aaaaaaaaaaaa/0"


def parse_probs(content: RecordDict, request: str) -> GenericArray:
    return parse_release(content, request).arrays["probs"]


def events(client: DeployedClient) -> list[dict[str, object] | None]:
    return [entry["event"] for entry in read_ledger(client.state / "ledger.jsonl")]


@pytest.mark.usefixtures("noisy_label")
def test_teacher_retrained_on_the_same_data_spends_privacy_budget_again(deployed):
    deployed.set_policy(RUN, epsilon=9, mechanism={"name": "noisy-label", "noise_scale": 20.0})
    first, client_dir = deployed.request(RUN, "predict_transfer", "a"), deployed.directory(RUN)
    same = deployed.request(RUN, "predict_transfer", "a")
    np.testing.assert_array_equal(parse_probs(first, "a"), parse_probs(same, "a"))
    assert len(events(deployed)) == 1, "a stored release is replayed"
    remove_teacher(client_dir)
    other = parse_release(deployed.request(RUN, "predict_transfer", "a"), "a")
    assert not np.array_equal(other.arrays["probs"], parse_probs(first, "a"))
    event = PrivacyEvent("gaussian", 20 / 2**0.5, 50)
    assert events(deployed) == [event.to_dict()] * 2
    assert other.privacy_cost.epsilon_spent == pytest.approx(compute_epsilon([event] * 2, 1e-5))


@pytest.mark.usefixtures("noisy_label")
def test_retrained_teacher_spends_budget_even_if_predictions_are_unchanged(deployed):
    """Otherwise single-sample queries would get most of its predictions at no privacy cost."""
    deployed.set_policy(RUN, mechanism={"name": "noisy-label", "noise_scale": 1e-3})

    def predict_individually() -> list[int]:
        chunks = [(f"row {row}", {"start": row, "stop": row + 1}) for row in range(10)]
        replies = [
            (deployed.request(RUN, "predict_transfer", name, **rows), name) for name, rows in chunks
        ]
        return [int(parse_probs(*reply).argmax()) for reply in replies]

    first, client_dir = predict_individually(), deployed.directory(RUN)
    remove_teacher(client_dir)
    rows = {name: column[1:] for name, column in read_rows(client_dir / "private.jsonl").items()}
    write_rows(client_dir / "private.jsonl", rows)
    assert any(map(int.__eq__, first, predict_individually(), strict=True))
    assert len(events(deployed)) == 20 and None not in events(deployed)


MECHANISMS = {
    "dp-sgd": {"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 2},
    "pate": {"name": "pate", "noise_scale": 4.0, "num_teachers": 3},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "key"), [("dp-sgd", "teacher"), ("pate", "mechanism.num_teachers")]
)
def test_cached_non_private_predictions_are_not_released_under_a_dp_policy(
    name, key, deployed, prepared, monkeypatch
):
    monkeypatch.setattr(Client, "noise_key", NoiseKey(0, "food"))
    client_dir = deployed.directory(RUN)
    client = load_client(client_dir)
    public_id = fingerprint(client.public_inputs("transfer"))
    unprotected = (
        ClassifierClient(client).release_predictions("transfer", (0, 50), public_id).arrays["probs"]
    )
    deployed.set_policy(RUN, mechanism=MECHANISMS[name])
    assert_refused(deployed.request(RUN, "predict_transfer", "a"), PolicyError, key=key)
    remove_teacher(client_dir)
    protected = parse_probs(deployed.request(RUN, "predict_transfer", "a"), "a")
    # Compare with a fresh client that has the same noise key.
    pristine = DeployedClient(deployed.state.parent / "pristine" / "state", prepared)
    pristine.set_policy(RUN, mechanism=MECHANISMS[name])
    np.testing.assert_array_equal(
        protected, parse_probs(pristine.request(RUN, "predict_transfer", "a"), "a")
    )
    assert not np.array_equal(protected, unprotected)
    # DP-SGD is charged at its start, and its predictions are then post-processing.
    first, *others = read_ledger(deployed.state / "ledger.jsonl")
    assert first["event"] and all(entry["origin"] == first["origin"] for entry in others)
    assert all(entry["event"] or first["kind"] == "dp_training" for entry in others)
