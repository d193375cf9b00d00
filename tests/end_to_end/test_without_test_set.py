"""Rounds and labeled server data in runs that have no test set."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.stats import entropy

from clients.client import load_client
from clients.received_inputs import load_input
from fedkd._utils.files import read_json
from fedkd.app.report.page import write_report
from fedkd.app.run.task_type import make_plan
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import saved_classifier
from fedkd.models.training.trainer import predict_proba
from fedkd.results.seed_result import read_result
from tests.app.deploy.federation import allow
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import deploy_reviews, reviews, write_csv
from tests.end_to_end.small import PowerCutError, power_cut, run, same_result, small

pytestmark = pytest.mark.slow

DATA = {
    "source": "generated:moods",
    "test_size": 0,
    "max_samples": 600,
    "transfer": {"from": "train", "max_samples": 150, "num_augmented": 0},
}


def scenario(out: Path, **tables: Any):
    return small(out, data=DATA, clients={"count": 2}, method=[{"name": "knot"}], **tables)


def assert_report_has_each_rounds_agreement(folder: RunDirectory) -> None:
    page = write_report(folder.root.parent).read_text()
    table = page.partition("<h3>Each round")[2].partition("</table>")[0]
    for record in read_result(folder).rounds:
        assert f"{next(iter(record['students'].values()))['agreement']:.3f}" in table


def expected_scores(folder: RunDirectory, model: Path, inputs: Any) -> dict[str, float]:
    """Score a saved model against the clients' stored predictions for a round's last samples."""
    sizes = read_json(folder.checkpoint)["sizes"]
    stored = [np.load(folder.transfer_predictions / name / "probs.npy") for name in sizes]
    targets = np.average(stored, axis=0, weights=list(sizes.values()))[-len(inputs) :]
    probs = predict_proba(saved_classifier.load_classifier(model), inputs)
    return {
        "agreement": np.mean(targets.argmax(1) == probs.argmax(1)),
        "kl": entropy(targets, probs, axis=1).mean(),
    }


@pytest.mark.parametrize(
    ("rounds", "held_out", "num_sent"),
    [
        ({}, [(120, 150), (120, 150)], 120),
        ({"samples_per_round": 70}, [(56, 70), (126, 140)], 56),
    ],
)
def test_every_round_is_scored_on_samples_that_the_consensus_omits(
    tmp_path, rounds, held_out, num_sent
):
    server = {"max_samples": 100, "use_as_teacher": "samples_per_round" not in rounds}
    folder = run(
        scenario(tmp_path, algorithm={"name": "consensus", "rounds": 2} | rounds, server=server)
    )
    result, transfer = read_result(folder), folder.public_inputs("transfer")
    (key,) = result.methods
    for index, rows in enumerate(held_out):
        current, inputs = folder.at_round(index), transfer[slice(*rows)]
        expected = expected_scores(current, current.student(key), inputs)
        assert result.rounds[index]["students"][key] == pytest.approx(expected, abs=1e-3)
    assert result.methods[key]["kl"] == result.rounds[1]["students"][key]["kl"]
    baseline = expected_scores(current, folder.server / "model", inputs)
    assert result.baselines["server-model"]["kl"] == pytest.approx(baseline["kl"], abs=1e-3)
    client = load_client(folder.client(0))
    assert len(load_input(client, client.schedule.input("consensus", 1))["probs"]) == num_sent
    assert '"accuracy' not in folder.result.read_text()
    assert_report_has_each_rounds_agreement(folder)


def test_plan_ignores_the_test_split_and_counts_the_held_out_samples_of_a_round(tmp_path):
    plan = make_plan(
        scenario(tmp_path, algorithm={"name": "consensus", "rounds": 2, "samples_per_round": 70})
    )
    assert plan.num_test == 0
    assert " 14 " in dict(plan.data)["transfer"]


def test_interrupted_rounds_resume_to_the_same_result(tmp_path):
    rounds = {"name": "consensus", "rounds": 3, "patience": 1}
    tables = {"algorithm": rounds, "server": {"max_samples": 100}}
    whole, cut = (scenario(tmp_path / name, **tables) for name in ("whole", "cut"))
    with pytest.raises(PowerCutError):
        run(cut, tap=power_cut(20))
    assert same_result(run(whole), run(cut))


def test_deployment_with_unlabeled_public_data_runs_rounds_with_server_labels(tmp_path):
    root = tmp_path / "site"
    features = ("codistillation", "pretraining", "student_evaluation")
    deploy_reviews(root, allow(*features), ("a", "b"))
    write_csv(tmp_path / "own.csv", reviews(40, "server"))
    server = f"server.source={tmp_path / 'own.csv'}", "server.pretrain_teachers=true"
    folder = run_job(root, submit(root, "algorithm={name='consensus', rounds=2}", *server))
    result = read_result(folder)
    assert len(result.rounds) == 2
    assert all(client["student"]["num_samples"] == 20 for client in result.clients.values())
    assert set(result.baselines) == {"server-model", "student-server-labels", "majority-class"}
    for client in (root / "clients").iterdir():
        assert any(client.rglob("pretrained")) and any(client.rglob("rounds/1/teacher"))
    assert_report_has_each_rounds_agreement(folder)
