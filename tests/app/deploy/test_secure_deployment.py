"""Secure aggregation between clients that authenticate each other with node keys."""

from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from fedkd.errors import DataError, PolicyError
from tests.app.deploy.conftest import CLIENTS
from tests.app.deploy.federation import init_deployment, set_policy, share_noise
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.topic_deployment import set_data
from tests.end_to_end.small import run, small, write_scenario, write_server_csv
from tests.errors import raises


@pytest.mark.slow
def test_deployed_secure_aggregation_matches_simulation_and_requires_peer_keys(
    tmp_path: Path,
) -> None:
    model = {"model": "bow", "epochs": 1}
    scenario = small(
        tmp_path / "runs",
        public=True,
        seeds=[0, 1],
        data={
            "source": "generated:moods",
            "domain_column": "domain",
            "transfer": {
                "source": str(write_server_csv(tmp_path / "public.csv")),
                "max_samples": 150,
            },
            "max_samples": 800,
        },
        privacy={"secure_aggregation": True},
        teacher=model,
        student=model,
        method=[{"name": "cross-entropy"}],
    )
    inline = run(scenario)
    folder = tmp_path / "deployment"
    file = write_scenario(tmp_path / "small.toml", scenario)
    init_deployment(folder, CLIENTS, "localhost", 8443, file)
    for index, name in enumerate(CLIENTS):
        set_data(folder / "clients" / name, str(inline.client(index) / "private.jsonl"))
        share_noise(folder / "clients" / name, inline.client(index))
    job = submit(folder)
    for seed in (0, 1):
        run_dir = run_job(folder, job, seed)
        result = read_json(run_dir.result)
        assert "teachers-mean" not in result["baselines"], "clients never see the test set"
        if seed == 0:
            assert result["hashes"] == read_json(inline.result)["hashes"]
    (folder / "clients" / "food" / "peers" / "work.pub").unlink()
    with raises(DataError, code="missing_peer_keys", value=3):
        approve(folder / "clients" / "food")


@pytest.mark.slow
def test_deployed_secure_rounds_need_every_clients_consent(tmp_path: Path) -> None:
    model = {"model": "bow", "epochs": 1}
    scenario = small(
        tmp_path / "runs",
        public=True,
        privacy={"secure_aggregation": True},
        algorithm={"rounds": 2, "digest_epochs": 1, "revisit_epochs": 1},
        teacher=model,
        student=model,
        method=[{"name": "cross-entropy"}],
    )
    inline, folder = run(scenario), tmp_path / "deployment"
    file = write_scenario(tmp_path / "small.toml", scenario)
    init_deployment(folder, CLIENTS, "localhost", 8443, file)
    for index, name in enumerate(CLIENTS):
        set_data(folder / "clients" / name, str(inline.client(index) / "private.jsonl"))
        share_noise(folder / "clients" / name, inline.client(index))
    job = submit(folder)
    with raises(PolicyError, key="allow.codistillation"):
        approve(folder / "clients" / "food", job)
    for name in CLIENTS:
        set_policy(folder / "clients" / name, "allow = ['defaults', 'codistillation']")
    assert read_json(run_job(folder, job).result)["hashes"] == read_json(inline.result)["hashes"]
