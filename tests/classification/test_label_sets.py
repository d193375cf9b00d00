"""Clients with different label sets, in aggregation and in complete runs."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from clients.classification.retraining import train_on_soft_labels
from fedkd._utils.files import read_arrays, read_rows, write_rows
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.aggregation.means import mixture
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.report.results import read_result
from fedkd.app.scenario.config import Scenario
from fedkd.app.tasks.classification.prepare import build_federation
from fedkd.data.config import LabelsConfig
from fedkd.data.label_sets import LabelSetConfig
from fedkd.data.label_space import build_label_space
from fedkd.errors import ScenarioError
from tests.deploy.federation import init_deployment, share_noise
from tests.deploy.jobs import run_job, submit
from tests.deploy.topic_deployment import set_data
from tests.errors import codes, raises
from tests.system.small import run, write_scenario

MAX_NOISE = 6  # samples in a count that a client reports
SIGN = {"bad": [1, 2], "good": [3, 4]}


def test_coarse_classes_are_split_evenly_whatever_the_other_teachers_predict() -> None:
    fine = [0.7, 0.0, 0.1, 0.0, 0.2]
    split = [0.4, 0.4, 0.0, 0.1, 0.1]
    probs = np.array([[fine, [0.8, 0.0, 0.0, 0.2, 0.0]]])
    label_sets = {"1": (0, 0, -1, 3, 3)}
    teachers = ArrayEnsemble(1, 5, np.array([1.0, 3.0]), label_sets=label_sets, probs=probs)
    [(individual, _)] = iter_chunks(teachers, "size")
    np.testing.assert_allclose(individual[:, 0], [fine, split], atol=1e-5)
    expected = np.average([fine, split], axis=0, weights=[1, 3])
    np.testing.assert_allclose(mixture(teachers)[0], expected, atol=1e-5)


@pytest.mark.parametrize(
    ("positions", "groups"),
    [([1.5, 4.5], (0, 0, -1, 3, 3)), (np.linspace(1, 5, 10).tolist(), (0, 1, 2, 3, 4))],
)
def test_positions_cover_the_nearest_classes(positions: list[float], groups: tuple) -> None:
    space = build_label_space(LabelsConfig(values=(1, 2, 3, 4, 5)), "abcde")
    table = LabelSetConfig(clients=[0], positions={str(p): p for p in positions})
    assert table.resolve(space, "").groups == groups


def scenario(folder: Path, maps: list[dict], **tables: object) -> Scenario:
    rows = [f"{('awful', 'poor', 'fine', 'superb')[i % 4]} n{i},{i % 4 + 1}" for i in range(400)]
    (folder / "stars.csv").write_text("\n".join(["text,label", *rows]))
    override = [{"clients": [f"client-{i}"], "label_map": m} for i, m in enumerate(maps)]
    values = {
        "name": "label-sets",
        "data": {
            "source": str(folder / "stars.csv"),
            "transfer": {"from": "train", "max_samples": 80},
        },
        "labels": {"geometry": "ordinal", "values": [1, 2, 3, 4], "override": override},
        "clients": {"count": 2, "evaluate_student": True},
        "method": [{"name": name} for name in ("knot", "cross-entropy", "symmetric-kl")],
        "run": {"output_dir": str(folder)},
    }
    return Scenario.model_validate(values | tables)


def sentiment(texts: list[str]) -> list[dict[str, float]]:
    return [{"bad" if "awful" in text or "poor" in text else "good": 1.0} for text in texts]


def test_student_learns_classes_that_no_teacher_separates(tmp_path: Path) -> None:
    pretrained = {"clients": [0], "model": "callable", "function": f"{__name__}:sentiment"}
    maps = [SIGN, {"low": 1, "middle": [2, 3], "high": 4}]
    (folder,) = run_scenario(scenario(tmp_path, maps, teacher={"override": [pretrained]})).seeds
    result = read_result(folder)
    assert all(scores["accuracy"] == 1 for scores in result.methods.values())
    teacher = read_arrays(folder.predictions_file)["probs/teacher/client-1"]
    np.testing.assert_array_equal(teacher[:, 1], teacher[:, 2])
    for client in result.clients.values():  # scored on their own classes
        for scores in (client["local_test"], client["student"]):
            assert (1 - scores["accuracy"]) * scores["num_samples"] < MAX_NOISE


def test_unknown_classes_are_dropped_and_reported(tmp_path: Path) -> None:
    federation = build_federation(scenario(tmp_path, [{"a": 1, "b": 2, "c": 4}] * 2), 0)
    assert set(federation.clients[0].train.label) == {0, 1, 3}
    assert {"outside_label_set", "indistinguishable_classes"} <= set(codes(federation.warnings))


@pytest.mark.parametrize(("extra", "value"), [([7], "7"), ([2, 3], "other")])
def test_unknown_or_overlapping_class_is_named(tmp_path: Path, extra: list, value: str) -> None:
    with raises(ScenarioError, key="labels.override.0.label_map", value=value):
        build_federation(scenario(tmp_path, [SIGN | {"other": extra}]), 0)


@pytest.mark.slow
def test_clients_codistill_in_their_own_label_sets(tmp_path: Path, monkeypatch) -> None:
    learned = []

    def train(client, samples, targets):
        learned.append(np.flatnonzero(targets.any(axis=0)).tolist())
        return train_on_soft_labels(client, samples, targets)

    monkeypatch.setattr("clients.classification.client.train_on_soft_labels", train)
    maps = [SIGN, {"low": 1, "middle": [2, 3]}]
    folder = run(scenario(tmp_path, maps, rounds={"count": 2}, clients={"count": 3}))
    assert learned == [[0, 2], [0, 1], [0, 1, 2, 3]] * 3  # in each method's rounds
    result = read_result(folder)
    assert all(scores["accuracy"] == 1 for scores in result.methods.values())
    for scores in result.rounds[1]["clients"].values():
        lowest = min(scores["accuracy"], scores["personal_accuracy"])
        assert (1 - lowest) * scores["num_samples"] < MAX_NOISE


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2])
def test_deployment_with_own_class_names_matches_simulation(tmp_path: Path, count: int) -> None:
    tables = {"clients": {"count": 2}, "method": [{"name": "knot"}], "rounds": {"count": count}}
    config = scenario(tmp_path, [SIGN], **tables)
    inline, root = run(config), tmp_path / "deployment"
    names = {"client-0": ["bad", "bad", "good", "good"], "client-1": "1234"}
    init_deployment(
        root, list(names), "localhost", 8443, write_scenario(tmp_path / "s.toml", config)
    )
    for index, (client, classes) in enumerate(names.items()):
        rows, file = read_rows(inline.client(index) / "private.jsonl"), tmp_path / f"{client}.jsonl"
        write_rows(file, rows | {"label": [classes[label] for label in rows["label"]]})
        set_data(root / "clients" / client, str(file))
        share_noise(root / "clients" / client, inline.client(index))
        with (root / "clients" / client / "policy.toml").open("a") as policy:
            policy.write("\nallow = ['defaults', 'codistillation']\n")
    assert read_result(run_job(root, submit(root))).hashes == read_result(inline).hashes
