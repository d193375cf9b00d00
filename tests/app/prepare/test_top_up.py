"""A small public set is topped up by default, unless that is unfair, expensive or refused."""

import numpy as np
import pandas as pd
import pytest
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.naive_bayes import MultinomialNB
from sklearn.pipeline import make_pipeline
from torch import nn

import fedkd
from fedkd import register
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import load_scenario
from fedkd.data.types.text import Texts
from fedkd.errors import PolicyError
from fedkd.methods.transfer import augmented_samples, top_up_size
from tests.app.deploy.federation import allow, set_policy
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import deploy_reviews
from tests.cache.tiny import VALIDATED_SIZE, tiny, write_data
from tests.end_to_end.small import run, write_scenario
from tests.errors import codes, raises

KEY = "data.transfer.num_augmented"
ONLY_PROBABILITIES = {"privacy.allow": ["predictions", "unvalidated_rounds"]}


def scenario(folder, *changes):
    write_data(folder / "data.csv", size=VALIDATED_SIZE)
    return tiny(folder, {"data.transfer.from": "train"}, *changes)


@pytest.mark.parametrize(
    ("changes", "tops_up"),
    [
        ({}, True),
        (ONLY_PROBABILITIES, True),
        ({"server.max_samples": 20}, True),
        ({"method": [{"name": "knot"}, {"name": "kd"}]}, True),
        ({"teacher": {"model": "frozen", "name": "north.joblib"}}, True),
        ({KEY: 0}, False),
        ({"data.transfer.from": "synthetic"}, False),
        ({"algorithm.rounds": 1}, False),
        ({"algorithm.name": "consensus"}, False),
        ({"privacy.epsilon": 3}, False),
        ({"privacy.allow": ["predictions"]}, False),
        ({"student": {"model": "transformer", "name": "owner/model"}}, False),
        ({"teacher.override": [{"clients": [1], "model": "callable", "function": "a:b"}]}, False),
        ({"teacher": {"model": "cnn"}, "student": {"model": "cnn"}}, False),
    ],
)
def test_plan_tops_up_only_for_cheap_anchored_rounds(tmp_path, changes, tops_up):
    default = scenario(tmp_path, changes)
    assert default.plan.tops_up == tops_up
    assert (default.config_hash != scenario(tmp_path, changes, {KEY: 0}).config_hash) == tops_up


def test_rows_of_a_comparison_get_the_same_queries(tmp_path):
    both = scenario(tmp_path, {"algorithm": [{"name": "one-shot"}, {"name": "anchored"}]})
    assert (KEY, 0) in [choice[:2] for choice in both.plan.choices]
    for experiment in both.experiments:
        stored = load_scenario(write_scenario(tmp_path / "row.toml", experiment))
        assert len(build_federation(stored, 0).transfer) == 30


def test_class_names_give_the_same_queries_in_any_order():
    texts = Texts(f"hello number {index}" for index in range(4000))
    names = ["LostCard", "refund", "7"]
    count = top_up_size(texts, names)
    added = augmented_samples(texts, count, 0, class_names=names)
    assert count == 64 and added == augmented_samples(texts, count, 0, class_names=names[::-1])
    assert all({"lost", "card", "refund"} & set(text.split()) for text in added)
    assert top_up_size(texts, ["LABEL_0", "LABEL_1"]) == 0


@pytest.mark.parametrize("is_function", [False, True])
def test_only_a_local_teacher_is_asked_more_by_default(is_function, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = pd.DataFrame({"text": [f"my {w} {i}" for i in range(30) for w in ("refund", "login")]})
    rows["label"] = ["refund", "login"] * 30
    model = make_pipeline(CountVectorizer(), MultinomialNB()).fit(rows.text, rows.label)
    teacher = (lambda texts: model.predict_proba(texts)) if is_function else model  # noqa: PLW0108
    public = [f"hello number {index}" for index in range(20)]
    student = fedkd.distill(teacher, public, class_names=model.classes_ if is_function else None)
    assert (student.score(["refund", "login"], ["refund", "login"]) == 1) != is_function

    table = {"model": teacher, "class_names": ["login", "refund"]}
    data = {"source": rows, "transfer": {"source": public}}
    plan = fedkd.plan({"data": data, "clients.count": 2, "teacher": table})
    assert plan.scenario.plan.tops_up != is_function


def test_small_clients_get_the_top_up_too(tmp_path):
    assert build_federation(scenario(tmp_path, {"data.max_samples": 100}), 0).num_augmented


def test_inputs_without_augmentation_are_used_as_they_are(tmp_path, monkeypatch):
    assert 3500 < len(build_federation(scenario(tmp_path), 0).transfer) <= 4000
    monkeypatch.setattr(Texts, "augment", lambda *_: None)
    assert len(build_federation(scenario(tmp_path), 0).transfer) == 30


@pytest.mark.slow
@pytest.mark.parametrize(
    "quota", [{"override": [{"clients": [1], "max_queries": 1000}]}, {"max_bytes": 30_000}]
)
def test_simulated_top_up_shrinks_to_the_smallest_quota(tmp_path, quota):
    changes = {"privacy": quota, "algorithm.rounds": 2}
    folder = run(scenario(tmp_path, changes, {"teacher.max_steps": 2}))
    count = folder.read_manifest().num_augmented
    assert 100 < count < 2000
    assert not {"missing_replies", "budget_exhausted"} & set(codes(folder.warnings()))
    with raises(PolicyError):
        make_plan(scenario(tmp_path, changes, {KEY: 2 * count}))


@pytest.mark.slow
def test_site_verifies_the_top_up_and_its_quota_names_the_remedy(tmp_path):
    policy = allow("unvalidated_rounds")
    client = deploy_reviews(root := tmp_path / "d", policy)
    rounds = (
        "algorithm.name='anchored'",
        "algorithm.rounds=2",
        "privacy.allow=['predictions', 'unvalidated_rounds']",
    )
    job = submit(root, *rounds, "data.transfer={}")
    size = len(job.public[0].transfer)
    assert size > 2000
    assert any(str(size) in line.replace(",", "") for line in approve(client, job))
    set_policy(client, f"max_queries = 1000\n{policy}")
    with raises(PolicyError, key="max_queries", mentions="num_augmented = 0"):
        approve(client, job)
    approve(client, submit(root, *rounds))


@pytest.mark.parametrize(
    ("changes", "warns"),
    [({}, True), (ONLY_PROBABILITIES, False), ({"algorithm.name": "one-shot"}, False)],
)
def test_few_public_samples_are_flagged_if_synthetic_ones_are_allowed(tmp_path, changes, warns):
    warnings = build_federation(scenario(tmp_path, changes), 0).warnings
    assert ("weak_public_set" in codes(warnings)) == warns


@pytest.mark.slow
def test_many_public_samples_are_flagged_only_if_unrelated(tmp_path):
    other = tmp_path / "other.csv"
    other.write_text("text\n" + "".join(f"the invoice {i} is due\n" for i in range(1000)))
    for file in (write_data(tmp_path / "related.csv", seed=1, size=1000), str(other)):
        config = scenario(
            tmp_path, {"data.transfer": {"source": file, "max_samples": 1000}, "data.test_size": 0}
        )
        warnings = build_federation(config, 0).warnings
        assert ("weak_public_set" in codes(warnings)) == (file == str(other))


def test_few_public_images_are_not_flagged_if_a_module_cannot_do_without_them(tmp_path):
    images = np.random.default_rng(0).random((VALIDATED_SIZE, 8, 8))
    np.savez(tmp_path / "images.npz", x_train=images, y_train=np.arange(VALIDATED_SIZE) % 2)
    register(lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 2)), "reads_images")
    module = {"model": "module", "factory": "reads_images"}
    changes = {"data.source": str(tmp_path / "images.npz"), "teacher": None, "student": None}
    config = scenario(tmp_path, changes, {"teacher": module, "student": module})
    assert "weak_public_set" not in codes(build_federation(config, 0).warnings)
