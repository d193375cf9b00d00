"""Labeled server data in a deployment."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from fedkd.deploy.init import init_deployment
from fedkd.deploy.layout import load_deployed_scenario, prepare_client_dirs, prepare_server_dirs
from fedkd.engines.inline import InlineGrid
from fedkd.run_directory import RunDirectory
from server.run import run_seed
from tests.deploy.conftest import CLIENTS, deployed_client_app
from tests.deploy.topic_deployment import set_data
from tests.system.small import run, small, write_scenario, write_server_csv


@pytest.mark.slow
def test_deployment_matches_simulation_without_sharing_server_data(tmp_path: Path) -> None:
    file = write_server_csv(tmp_path / "local.csv")
    model = {"model": "bow", "epochs": 1}
    scenario = small(
        tmp_path / "runs",
        server={"source": str(file)},
        teacher=model,
        run={"output_dir": str(tmp_path)},
    )
    inline, folder = run(scenario), tmp_path / "deployment"
    settings = write_scenario(tmp_path / "small.toml", scenario)
    init_deployment(folder, CLIENTS, "localhost", 8443, settings)
    prepare_server_dirs(folder / "server")
    file.unlink()
    for index, name in enumerate(CLIENTS):
        set_data(folder / "clients" / name, inline.client(index) / "private.jsonl")
        prepare_client_dirs(folder / "clients" / name)
        files = [file for file in (folder / "clients" / name).rglob("*") if file.is_file()]
        assert not [file for file in files if b" indeed" in file.read_bytes()]
    deployed = load_deployed_scenario(folder / "server")
    run_dir = RunDirectory(folder / "server" / "work" / deployed.folder(0))
    for filename in ("train.jsonl", "validation.jsonl"):
        assert (run_dir.server / filename).read_bytes() == (inline.server / filename).read_bytes()
    config = {"seed": 0, "run-folder": str(run_dir.root)}
    run_seed(
        InlineGrid(deployed_client_app(folder, CLIENTS), 4, config, None), deployed, 0, run_dir
    )
    assert read_json(run_dir.result)["hashes"] == read_json(inline.result)["hashes"]
