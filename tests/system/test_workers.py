"""End-to-end test of running clients in worker processes."""

from __future__ import annotations

import pytest

from fedkd._utils.files import read_json
from fedkd.app.experiment.runner import run_scenario
from tests.system.small import MIXED_TEACHERS, same_result, small


@pytest.mark.slow
def test_results_are_independent_of_worker_count(tmp_path):
    folders = [
        run_scenario(
            small(
                tmp_path / str(workers),
                teacher=MIXED_TEACHERS,
                rounds={"count": 2},
                run={
                    "output_dir": str(tmp_path / str(workers)),
                    "chunk_size": 500,
                    "num_workers": workers,
                },
            )
        ).seeds[0]
        for workers in (1, 2)  # Each worker serves several clients, in no fixed order.
    ]
    assert same_result(*folders)
    ledgers = {(folder.root / "ledger.jsonl").read_bytes() for folder in folders}
    assert len(ledgers) == 1
    assert read_json(folders[0].result)["baselines"].keys() >= {"teachers-mean", "centralized"}
