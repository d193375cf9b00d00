"""On real machines the server's labeled rows lie in its own folder, and students are the same."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from fedkd.deploy.init import init_deployment
from fedkd.deploy.layout import load_deployed_scenario, prepare_client_dirs, prepare_server_dirs
from fedkd.engines.inline import InlineGrid
from fedkd.run_directory import RunDirectory
from server.run import run_seed
from tests.deploy.conftest import CLIENTS, at_operators
from tests.deploy.topic_deployment import set_data
from tests.system.small import own_rows, run, small, write_scenario


@pytest.mark.slow
def test_no_client_needs_the_servers_rows(tmp_path: Path) -> None:
    file = own_rows(tmp_path / "own.csv")
    quick = {"model": "bow", "epochs": 1}
    scenario = small(
        tmp_path / "runs",
        server={"source": str(file)},
        teacher=quick,
        run={"output_dir": str(tmp_path)},
    )
    inline, folder = run(scenario), tmp_path / "made"
    settings = write_scenario(tmp_path / "small.toml", scenario)
    init_deployment(folder, CLIENTS, "localhost", 8443, settings)
    prepare_server_dirs(folder / "server")
    file.unlink()
    for index, name in enumerate(CLIENTS):
        set_data(folder / "clients" / name, inline.client(index) / "private.jsonl")
        prepare_client_dirs(folder / "clients" / name)
        files = [file for file in (folder / "clients" / name).rglob("*") if file.is_file()]
        assert not [file for file in files if b" indeed" in file.read_bytes()]
    agreed = load_deployed_scenario(folder / "server")
    apart = RunDirectory(folder / "server" / "work" / agreed.folder(0))
    for rows in ("train.jsonl", "validation.jsonl"):
        assert (apart.server / rows).read_bytes() == (inline.server / rows).read_bytes()
    config = {"seed": 0, "run-folder": str(apart.root)}
    run_seed(InlineGrid(at_operators(folder, CLIENTS), 4, config, None), agreed, 0, apart)
    assert read_json(apart.result)["hashes"] == read_json(inline.result)["hashes"]
