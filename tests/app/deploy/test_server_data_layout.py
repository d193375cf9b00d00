"""Labeled server data in a deployment."""

from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from tests.app.deploy.conftest import CLIENTS
from tests.app.deploy.federation import allow, init_deployment, set_policy, share_noise
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.topic_deployment import set_data
from tests.end_to_end.small import run, small, write_scenario, write_server_csv


@pytest.mark.slow
@pytest.mark.parametrize("has_rounds", [False, True])
def test_deployment_matches_simulation_without_sharing_server_data(
    tmp_path: Path, has_rounds
) -> None:
    file = write_server_csv(tmp_path / "local.csv")
    model = {"model": "bow", "max_steps": 5}
    scenario = small(
        tmp_path / "runs",
        public=True,
        server={"source": str(file)},
        algorithm={"name": "anchored", "rounds": 2, "bounded": False} if has_rounds else {},
        teacher=model,
        run={"output_dir": str(tmp_path)},
    )
    inline, folder = run(scenario), tmp_path / "deployment"
    settings = write_scenario(tmp_path / "small.toml", scenario)
    init_deployment(folder, CLIENTS, "localhost", 8443, settings)
    job = submit(folder)
    file.unlink()
    for index, name in enumerate(CLIENTS):
        set_data(folder / "clients" / name, inline.client(index) / "private.jsonl")
        share_noise(folder / "clients" / name, inline.client(index))
        set_policy(folder / "clients" / name, allow("anchored_rounds", "validation"))
        approve(folder / "clients" / name, job)
        files = [file for file in (folder / "clients" / name).rglob("*") if file.is_file()]
        assert not [file for file in files if b" indeed" in file.read_bytes()]
    run_dir = run_job(folder, job)
    assert bool(read_json(run_dir.result)["rounds"]) == has_rounds
    for filename in ("train.jsonl", "validation.jsonl"):
        assert (run_dir.server / filename).read_bytes() == (inline.server / filename).read_bytes()
    assert read_json(run_dir.result)["hashes"] == read_json(inline.result)["hashes"]
