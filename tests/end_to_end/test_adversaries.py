"""End-to-end tests of outlier detection and robust aggregation."""

import numpy as np
import pytest

from fedkd._utils.files import read_json
from tests.end_to_end.small import brief, run, small


@pytest.mark.slow
def test_honest_clients_are_not_flagged_as_outliers(public_run):
    clients = read_json(public_run.result)["clients"].values()
    assert [client["outlier"] for client in clients] == [False] * 4


@pytest.mark.slow
def test_adversaries_poison_a_secure_sum(tmp_path):
    scenario = brief(
        tmp_path,
        adversary=[{"clients": [0, 1, 2, 3], "kind": "constant"}],
        privacy={"secure_aggregation": True},
        method=[{"name": "cross-entropy"}],
    )
    sums = np.load(next(run(scenario).root.rglob("anchored_teacher/predictions/sum/probs.npy")))
    assert (sums[:, 1:4] < sums[:, :1] / 1000).all()  # Only smoothing is left of other classes.


@pytest.mark.slow
def test_colluding_clients_are_flagged_and_robust_aggregation_improves_accuracy(tmp_path):
    scenario = small(
        tmp_path,
        data={
            "source": "generated:moods",
            "transfer": {"from": "train", "max_samples": 400, "num_augmented": 0},
        },
        clients={"count": 6},
        teacher={"model": "bow"},
        student={"model": "bow"},
        adversary=[{"clients": ["client-1", 4], "kind": "collude"}],
        algorithm={"name": "one-shot"},
        method=[
            {"name": "cross-entropy"},
            {"name": "cross-entropy", "aggregation": {"robust": "agreement"}},
        ],
    )
    result = read_json(run(scenario).result)
    assert [k for k, p in result["clients"].items() if p["outlier"]] == ["client-1", "client-4"]
    assert [k for k, p in result["clients"].items() if "adversary" in p] == ["client-1", "client-4"]
    poisoned, robust = (result["methods"][key]["accuracy"] for key in result["methods"])
    assert robust > poisoned + 0.05
