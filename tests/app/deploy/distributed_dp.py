"""A deployment of three clients that add shares of noise to a masked sum."""

from fedkd.federation.privacy.ledger import read_ledger
from tests.app.deploy.reviews import configure, deploy_reviews

PRIVACY = {"epsilon": 3, "mechanism": {"name": "gaussian"}, "secure_aggregation": True}
TRUSTING = "epsilon = 3\nmax_unmasked_epsilon = 10"
JOB = "teacher.num_features=64", "privacy={epsilon=8, mechanism.name='gaussian'}"
JOB += ("privacy.secure_aggregation=true", "privacy.spare_clients=0")


def deploy(root, policy):
    client = deploy_reviews(root, policy, "abc")
    for name in "abc":
        configure(client.with_name(name), teacher={"num_features": 64})
    return client


def charges(client):
    return [entry for entry in read_ledger(client / "state/ledger.jsonl") if entry["event"]]
