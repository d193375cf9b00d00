"""Clients that have both a pretrained teacher and labeled data."""

from pathlib import Path

import pandas as pd
import pytest

import fedkd
from fedkd.app.prepare import classifier_data
from fedkd.errors import ModelError, PolicyError
from tests.errors import codes, raises

WORDS = {"neg": ["cold", "stale", "burnt"], "pos": ["warm", "fresh", "tasty"]}
TEACHER = {"model": "callable", "function": "tests.custom_teacher:guess_sentiment"}
LABEL_COUNTS = {
    "plugins": [str(Path(__file__).parents[2] / "federation/privacy" / "label_counts.py")],
    "data.transfer": {"from": "train", "max_samples": 10},
    "privacy": {"statistics": [{"name": "label_counts"}]},
    "algorithm": {"name": "one-shot"},  # A client that validates reports its size.
}


def reviews(size: int, name: str) -> pd.DataFrame:
    labels = ["neg", "pos"] * (size // 2)
    texts = [f"{WORDS[label][i % 3]} soup {name}{i}" for i, label in enumerate(labels)]
    return pd.DataFrame({"text": texts, "label": labels})


@pytest.fixture
def scenario(tmp_path):
    """Two clients with 40 training samples each, and no public data."""
    sources = {name: reviews(50, name) for name in "ab"}
    return {
        "data": {"source": sources, "transfer": {"max_samples": 60}},
        "teacher": TEACHER,
        "run": {"output_dir": str(tmp_path), "baselines": False},
    }


@pytest.mark.slow
def test_statistics_of_a_synthetic_transfer_set_do_not_depend_on_the_kind_of_teacher(scenario):
    pretrained = fedkd.run(scenario)
    trained = fedkd.run(scenario | {"teacher": {"model": "bow"}})
    first, second = (next(run.folder.rglob("generator.bin")) for run in (pretrained, trained))
    assert first.read_bytes() == second.read_bytes()


def test_plan_refuses_other_statistics_if_no_client_reports_a_size(scenario):
    with raises(ModelError, key="teacher.num_train_samples"):
        fedkd.plan(scenario, LABEL_COUNTS)


@pytest.mark.slow
def test_server_refuses_statistics_if_no_client_reports_a_size(scenario, monkeypatch, tmp_path):
    monkeypatch.setattr(
        classifier_data, "check_pretrained_clients", lambda *_: []
    )  # as when deployed
    with raises(PolicyError, key="data.num_samples"):
        fedkd.run(scenario, LABEL_COUNTS)
    assert not list(tmp_path.rglob("label_counts.npz"))


@pytest.mark.parametrize(("size", "num_warnings"), [(50, 0), (10, 2), (5000, 2)])
def test_plan_warns_about_sizes_far_from_the_data(scenario, size, num_warnings):
    plan = fedkd.plan(scenario, {"teacher.num_train_samples": size})
    assert codes(plan.warnings).count("wrong_reported_size") == num_warnings


@pytest.mark.slow
def test_plan_warns_if_the_test_set_may_be_the_teachers_training_data(scenario):
    def warns(overrides):
        plan = fedkd.plan(scenario, {"data.transfer.from": "train", **overrides})
        return "upper_bound" in codes(plan.warnings)

    splits = {"train": reviews(100, "a"), "test": reviews(20, "b")}
    assert warns({"data.transfer.max_samples": 10})
    assert not warns({"data.source": splits, "clients.count": 2})
    assert not warns({"data.transfer.max_samples": 10, "teacher": None})
