"""A run in which two of six clients attack: they are named, and left out where asked for."""

from __future__ import annotations

import pytest

from fedkd._utils.files import read_json
from tests.system.small import run, small


def test_no_client_of_an_honest_run_is_called_an_outsider(honest):
    clients = read_json(honest.result)["clients"].values()
    assert [client["outlier"] for client in clients] == [False] * 4


@pytest.mark.slow
def test_clients_that_attack_are_named_and_left_out(tmp_path):
    scenario = small(
        tmp_path,
        data={"source": "generated:moods", "transfer": {"max_samples": 400}},
        clients={"count": 6},
        teacher={"model": "bow"},
        student={"model": "bow"},
        adversary=[{"clients": ["client-1", 4], "kind": "collude"}],
        method=[
            {"name": "cross-entropy"},
            {"name": "cross-entropy", "aggregation": {"robust": "agreement"}},
        ],
    )
    result = read_json(run(scenario).result)
    assert [k for k, p in result["clients"].items() if p["outlier"]] == ["client-1", "client-4"]
    spoilt, robust = (result["methods"][key]["accuracy"] for key in result["methods"])
    assert robust > spoilt + 0.05
