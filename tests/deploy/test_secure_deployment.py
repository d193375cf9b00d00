"""A secure aggregation of clients that know each other by the keys of their nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd._utils.files import read_json
from fedkd.deploy.init import init_deployment
from fedkd.deploy.layout import load_deployed_scenario, prepare_client_dirs, prepare_server_dirs
from fedkd.engines.inline import InlineGrid
from fedkd.errors import DataError
from fedkd.run_directory import RunDirectory
from server.run import run_seed
from tests.deploy.conftest import CLIENTS, at_operators
from tests.deploy.topic_deployment import set_data
from tests.system.small import run, small, write_scenario


@pytest.mark.slow
def test_clients_that_know_each_other_come_to_the_sum_of_the_simulation(tmp_path: Path) -> None:
    quick = {"model": "bow", "epochs": 1}
    scenario = small(
        tmp_path / "runs",
        seeds=[0, 1],
        privacy={"secure_aggregation": True},
        teacher=quick,
        student=quick,
        method=[{"name": "cross-entropy"}],
    )
    inline = run(scenario)
    folder = tmp_path / "made"
    file = write_scenario(tmp_path / "small.toml", scenario)
    init_deployment(folder, CLIENTS, "localhost", 8443, file)
    for index, name in enumerate(CLIENTS):
        set_data(folder / "clients" / name, str(inline.client(index) / "private.jsonl"))
        prepare_client_dirs(folder / "clients" / name)
    prepare_server_dirs(folder / "server")
    agreed = load_deployed_scenario(folder / "server")
    for seed in (0, 1):
        apart = RunDirectory(folder / "server" / "work" / agreed.folder(seed))
        config = {"seed": seed, "run-folder": str(apart.root)}
        grid = InlineGrid(at_operators(folder, CLIENTS), len(CLIENTS), config, None)
        run_seed(grid, agreed, seed, apart)
        result = read_json(apart.result)
        assert "teachers-mean" in result["baselines"], "both sums were opened"
        if seed == 0:
            assert result["hashes"] == read_json(inline.result)["hashes"]
    (folder / "clients" / "food" / "peers" / "work.pub").unlink()
    with pytest.raises(DataError, match="nodes/"):
        prepare_client_dirs(folder / "clients" / "food")
