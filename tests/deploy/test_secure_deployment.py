"""A secure sum of parties that know each other by the keys of their nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd.deploy.init import init_deployment
from fedkd.deploy.layout import agreed_scenario, lay_out_party, lay_out_server
from fedkd.engines.inline import InlineGrid
from fedkd.errors import DataError
from fedkd.files import read_json
from fedkd.run_folder import RunFolder
from server.run import run_seed
from tests.deploy.conftest import PARTIES, at_operators
from tests.deploy.topic_deployment import set_data
from tests.system.small import run, small, write_scenario


@pytest.mark.slow
def test_parties_that_know_each_other_come_to_the_sum_of_the_simulation(tmp_path: Path) -> None:
    quick = {"model": "bow", "epochs": 1}
    scenario = small(
        tmp_path / "runs",
        seeds=[0, 1],
        privacy={"secure_sum": True},
        teacher=quick,
        student=quick,
        method=[{"name": "cross-entropy"}],
    )
    inline = run(scenario)
    folder = tmp_path / "made"
    file = write_scenario(tmp_path / "small.toml", scenario)
    init_deployment(folder, PARTIES, "localhost", 8443, file)
    for index, name in enumerate(PARTIES):
        set_data(folder / "parties" / name, str(inline.party(index) / "private.jsonl"))
        lay_out_party(folder / "parties" / name)
    lay_out_server(folder / "server")
    agreed = agreed_scenario(folder / "server")
    for seed in (0, 1):
        apart = RunFolder(folder / "server" / "work" / agreed.folder(seed))
        config = {"seed": seed, "run-folder": str(apart.root)}
        grid = InlineGrid(at_operators(folder, PARTIES), len(PARTIES), config, None)
        run_seed(grid, agreed, seed, apart)
        result = read_json(apart.result)
        assert "teachers-mean" in result["references"], "both sums were opened"
        if seed == 0:
            assert result["hashes"] == read_json(inline.result)["hashes"]
    (folder / "parties" / "food" / "peers" / "work.pub").unlink()
    with pytest.raises(DataError, match="nodes/"):
        lay_out_party(folder / "parties" / "food")
