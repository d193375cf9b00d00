"""A simulation names a pretrained teacher whose classes are in the wrong order."""

import re

import numpy as np
import pandas as pd
import pytest
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.naive_bayes import MultinomialNB
from sklearn.pipeline import make_pipeline

import fedkd
from fedkd.errors import ModelError
from fedkd.models.teachers.class_order import find_better_order

OWN_ORDER = ["low", "mid", "high"]
GUESS = ["mid", "high", "low"]
PLACEHOLDERS = ["LABEL_0", "LABEL_1", "LABEL_2"]


def prices(name, count=20):
    labels = OWN_ORDER * count
    return pd.DataFrame({"text": [f"{y} {name}{i}" for i, y in enumerate(labels)], "label": labels})


def bare(texts):
    return 0.1 + 0.7 * np.eye(3)[[OWN_ORDER.index(text.split()[0]) for text in texts]]


def numbered(texts):
    return pd.DataFrame(bare(texts), columns=PLACEHOLDERS)


def fitted(names):
    return make_pipeline(CountVectorizer(), MultinomialNB()).fit(OWN_ORDER, names)


@pytest.fixture
def scenario(tmp_path):
    transfer = {"source": list(prices("public").text), "num_augmented": 0}
    data = {"source": {name: prices(name) for name in "ab"}, "transfer": transfer}
    run = {"output_dir": str(tmp_path), "baselines": False}
    return {"data": data, "run": run, "algorithm": "one-shot"}


def find(result):
    return [w.details for w in result.warnings if getattr(w, "code", "") == "permuted_classes"]


@pytest.mark.parametrize(
    ("teacher", "advice"),
    [
        ({"model": fitted([0, 1, 2]), "class_names": GUESS}, {"class_names": OWN_ORDER}),
        (
            {
                "model": fitted(PLACEHOLDERS),
                "label_map": dict(zip(PLACEHOLDERS, GUESS, strict=True)),
            },
            {"label_map": dict(zip(PLACEHOLDERS, OWN_ORDER, strict=True))},
        ),
    ],
)
def test_warning_names_the_client_and_an_order_that_ends_it(scenario, teacher, advice):
    plan = fedkd.plan(scenario, teachers=["bow", teacher])
    assert find(plan) == [{"client": "b", "settings": advice}]
    assert not find(fedkd.plan(scenario, teachers=["bow", teacher | advice]))
    ((setting, value),) = advice.items()
    (key,) = re.findall(rf"`([\w.]+\.{setting})`", " ".join(plan.warnings))
    assert not find(fedkd.plan(scenario, {key: value}, teachers=["bow", teacher]))


def test_error_names_a_key_that_maps_the_classes_of_only_that_teacher(scenario):
    teachers = [{"model": bare, "class_names": OWN_ORDER}, numbered]
    with pytest.raises(ModelError) as caught:
        fedkd.plan(scenario, teachers=teachers)
    advice = {caught.value.key: dict(zip(PLACEHOLDERS, OWN_ORDER, strict=True))}
    assert not find(fedkd.plan(scenario, advice, teachers=teachers))


@pytest.mark.slow
def test_site_has_no_gain_over_a_teacher_in_the_wrong_order(scenario):
    sites = {name: {"train": prices(name, 30), "test": prices(f"new{name}", 10)} for name in "ab"}
    teachers = [
        {"model": bare, "class_names": order, "private_samples": True}
        for order in (OWN_ORDER, GUESS)
    ]
    settings = {"data.source": sites, "run.baselines": True, "student.epochs": 2}
    gains = fedkd.run(scenario, settings, teachers=teachers).sites
    assert gains.own.to_dict() == {"a": 1, "b": 0}
    assert gains.loc["a", ["student_gain", "gain"]].notna().all()
    assert gains.loc["b", ["student_gain", "gain"]].isna().all()
    assert gains.note["b"]


@pytest.mark.slow
def test_run_shows_the_better_order_to_its_user_but_not_in_its_report(scenario):
    result = fedkd.run(
        scenario, teachers=["bow", {"model": fitted([0, 1, 2]), "class_names": GUESS}]
    )
    assert any(str(OWN_ORDER) in warning for warning in result.warnings)
    assert "permuted_classes" in result.report.read_text()
    assert "class_names` =" not in result.report.read_text()


@pytest.mark.slow
def test_teacher_that_only_knows_the_public_samples_is_not_scored(scenario):
    public = scenario["data"]["transfer"]["source"]
    table = pd.DataFrame(bare(public), public, OWN_ORDER)
    for teacher in (lambda x: table.loc[x], lambda x: table.reindex(x, fill_value=0)):
        allowed = {"model": teacher, "private_samples": True}
        assert not find(fedkd.run(scenario, {"student.epochs": 1}, teachers=allowed))


def test_one_swap_among_many_classes_is_found_and_nothing_else_moves():
    labels = np.repeat(np.arange(28), 10)  # The client lacks the last two classes.
    order = np.array([1, 0, *range(2, 30)])
    assert find_better_order(order[labels], labels, np.arange(30)) == {0: 1, 1: 0}


@pytest.mark.parametrize("num_classes", [2, 5, 20])
def test_noisy_teacher_in_the_right_order_raises_no_alarm(num_classes):
    rng = np.random.default_rng(0)
    for _ in range(100):
        labels, noise = rng.integers(num_classes, size=(2, 200))
        predicted = np.where(rng.random(200) < 0.3, labels, noise)
        assert not find_better_order(predicted, labels, np.arange(num_classes))
