"""A coordinator proposes terms of a secure sum that differ from the job and the roster."""

import json

import pytest

from fedkd.data.types.storage import fingerprint
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.secure_aggregation.terms import Tolerance
from fedkd.federation.protocol.messages import read_refusal
from tests.app.deploy.coordinator import SECURE, ask, forge
from tests.app.deploy.federation import AGREED_SIZE
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import DP_SGD, deploy_reviews
from tests.clients.secagg import make_terms

SIZES = dict.fromkeys("abcde", 50)
HONEST = {"weights": "size", "prior_strength": 0, "sizes": json.dumps(SIZES), "total_samples": 250}


def resized(**changes):
    sizes = SIZES | changes
    return {"sizes": json.dumps(sizes), "total_samples": sum(sizes.values())}


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    root = tmp_path_factory.mktemp("terms") / "d"
    return deploy_reviews(root, DP_SGD, "abcde"), forge(submit(root), **SECURE)


def refusal(deployment, name, settings, **changes):
    """Return the key of a client's refusal to upload, under a new job."""
    client, job = deployment
    approve(client, job := forge(job, name=name))
    public_id = fingerprint(job.public[0].transfer)
    session = f"transfer-{public_id[:12]}"
    terms = make_terms(job.clients, session=session, settings=HONEST | settings, **changes)
    fields = {"transfer_id": public_id, "terms": terms.model_dump_json()}
    failure = read_refusal(ask(client, job.runs[0], "predict_transfer", **fields))
    assert not any(entry["event"] for entry in read_ledger(client / "state/ledger.jsonl"))
    assert not (client / "state/refusals.jsonl").exists()
    return failure.key


CASES = {
    "inflated-total": ({"total_samples": 50 * 2**19}, "total_samples"),
    "total-off-by-one": ({"total_samples": 249}, "total_samples"),
    "total-is-text": ({"total_samples": "many"}, "total_samples"),
    "peer-above-roster": (resized(b=AGREED_SIZE + 1), "sizes"),
    "invented-peer": (resized(ghost=50), "sizes"),
    "own-size": (resized(a=1), "sizes"),
    "missing-peer": ({"sizes": '{"a": 50}', "total_samples": 50}, "sizes"),
    "invented-server-teacher": ({"server_size": 1000, "total_samples": 1250}, "server_size"),
}


@pytest.mark.parametrize("case", CASES)
def test_weights_follow_from_the_job_and_the_roster(deployment, case):
    settings, key = CASES[case]
    assert refusal(deployment, case, settings) == key


def test_server_cannot_lower_the_noise_share_by_promising_no_dropouts(deployment):
    assert refusal(deployment, "no-dropouts", {}, tolerance=Tolerance(1, 5)) == "tolerance"
