"""End-to-end tests of pretraining teachers on labeled server data, as in FedMD."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd._utils.files import read_json
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import Scenario
from fedkd.errors import ScenarioError
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import run, small, write_server_csv
from tests.errors import events, raises

SERVER: dict[str, Any] = {"use_as_teacher": False, "warm_start": False, "pretrain_teachers": True}


def pretraining_scenario(out: Path, **changes: Any) -> Scenario:
    """Return a scenario in which all clients but the last pretrain on 225 server samples."""
    server = SERVER | {"source": str(write_server_csv(out.parent / "server.csv"))}
    privacy = {"override": [{"clients": ["work"], "allow": ["defaults", "-pretraining"]}]}
    method = [{"name": "cross-entropy"}]
    return small(
        out, public=True, **{"server": server, "privacy": privacy, "method": method} | changes
    )


@pytest.fixture(scope="module")
def pretrained_run(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return run(pretraining_scenario(tmp_path_factory.mktemp("pretrained") / "runs"))


def accuracies(folder: RunDirectory) -> dict[str, float]:
    """Return each teacher's accuracy on the pooled test set."""
    baselines = read_json(folder.result)["baselines"]
    return {name: r["accuracy"] for name, r in baselines.items() if name.startswith("teacher/")}


@pytest.mark.slow
def test_pretraining_improves_teachers_unless_client_opts_out(pretrained_run, public_run):
    before, after = accuracies(public_run), accuracies(pretrained_run)
    assert after.pop("teacher/work") == before.pop("teacher/work")
    assert all(after[name] > before[name] + 0.05 for name in before)
    assert events(pretrained_run, code="pretraining_skipped", clients=["work"])


@pytest.mark.slow
def test_teacher_pretraining_supports_samples_per_round_if_only_clients_are_teachers(tmp_path):
    folder = run(
        pretraining_scenario(tmp_path / "runs", algorithm={"rounds": 2, "samples_per_round": 70})
    )
    predictions = folder.at_round(1).transfer_predictions
    assert all(len(np.load(client / "probs.npy")) == 70 for client in predictions.iterdir())


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"server": SERVER | {"model_path": "student"}}, "server.pretrain_teachers"),
        ({"privacy": {"epsilon": 9, "mechanism": {"name": "pate"}}}, "privacy.mechanism"),
        (
            {"server": {"max_samples": 99}, "algorithm": {"rounds": 2, "samples_per_round": 70}},
            "algorithm.samples_per_round",
        ),
    ],
)
def test_plan_rejects_settings_incompatible_with_pretraining(changes, key, tmp_path):
    with raises(ScenarioError, key=key):
        make_plan(pretraining_scenario(tmp_path / "runs", **changes))
