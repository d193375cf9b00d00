"""Updating a student in a simulation: ``fit(parent=...)`` and ``fedkd run --from``."""

from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_digits
from typer.testing import CliRunner

import fedkd
from fedkd._utils.file_hashes import hash_files
from fedkd._utils.files import list_files
from fedkd.app.cli.app import app
from fedkd.app.prepare.parent import SavedParent
from fedkd.data.types.storage import read_keys
from fedkd.errors import FedkdError
from fedkd.federation.ancestors import read_ancestors
from fedkd.federation.run_lookup import completed_seeds
from fedkd.students.parent.experience import Experience
from tests.errors import codes, raises

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("blank_charts")]

CLASSES = "abcde"
COLUMNS = [f"near_{name}" for name in CLASSES]
RANGE = {"type": "number", "constraints": {"minimum": -4, "maximum": 9}}
SCHEMA = {"fields": [{"name": name, **RANGE} for name in COLUMNS]}


def table(classes, size, seed=0):
    """Return rows in which the column of the class is raised by five standard deviations."""
    rng = np.random.default_rng(seed)
    labels = rng.choice(list(classes), size)
    values = rng.normal(size=(size, 5)) + 5 * np.equal.outer(labels, np.array(list(CLASSES)))
    return pd.DataFrame(values.round(2), columns=COLUMNS).assign(label=labels)


def texts(classes, size, seed=0):
    rng = np.random.default_rng(seed)
    labels = rng.choice(list(classes), size)
    words = [[f"{c * 3}{e}" for e in rng.choice(list("klmnopqr"), 4)] for c in labels]
    common = rng.choice(["the", "and", "please", "today", "again", "some"], (size, 3))
    return pd.DataFrame(
        {"text": [" ".join([*a, *b]) for a, b in zip(common, words, strict=True)], "label": labels}
    )


def settings(folder):
    return {"data.transfer.max_samples": 600, "run.baselines": False, "run.output_dir": str(folder)}


def fit(rows, folder, overrides=None, **arguments):
    arguments = {"algorithm": {"rounds": 2}, "progress": False} | arguments
    sites = {"north": rows[::2], "south": rows[1::2]}
    return fedkd.fit(sites, "label", overrides=settings(folder) | (overrides or {}), **arguments)


def recalls(student, rows):
    inputs = rows.text.tolist() if "text" in rows else rows.drop(columns="label")
    return (rows.label == student.predict(inputs)).groupby(rows.label).mean().to_dict()


def snapshot(folder):
    return hash_files(list_files([folder]))


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    return fit(table("bce", 600), tmp_path_factory.mktemp("first"))


@pytest.fixture(scope="module")
def second(first, tmp_path_factory):
    """Two classes are added, before and between the old ones, and "c" is gone."""
    rows = pd.concat([table("bce", 600).query("label != 'c'")[:100], table("abde", 300, 1)])
    before = snapshot(first.seeds[0].root)
    result = fit(rows, tmp_path_factory.mktemp("second"), parent=first)
    assert snapshot(first.seeds[0].root) == before
    return result


def test_classes_are_added_anywhere_and_a_missing_one_is_kept(second):
    assert second.student.classes_.tolist() == list(CLASSES)
    assert min(recalls(second.student, table(CLASSES, 500, 9)).values()) > 0.85


def test_parent_without_dp_is_reported_before_any_work(first, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(SavedParent, "copy_to", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        fit(table("ab", 200), tmp_path, parent=first, epsilon=2, schema=SCHEMA)
    assert "will have no guarantee" in capsys.readouterr().err


def test_class_keeps_the_parents_letter_case(first, tmp_path):
    child = fit(table("abc", 200, 1).replace({"label": {"b": "B"}}), tmp_path, parent=first)
    assert child.student.classes_.tolist() == list("abce")


def test_comparison_leaves_out_the_rows_that_the_parent_trained_on(first, second):
    def rows(run, name):
        return [key for file in run.clients.glob(f"*/{name}.jsonl") for key in read_keys(file)]

    trained = set(rows(first.seeds[0], "private"))
    unseen = [key for key in rows(second.seeds[0], "test") if key not in trained]
    scores = second.comparison
    assert scores.unseen.all() and len(unseen) == len(rows(second.seeds[0], "test"))
    assert scores.loc["all sites"].num_samples.sum() == len(unseen)
    assert scores.loc[["north", "south"]].num_samples.sum() == len(unseen)
    assert scores.loc["all sites", "old"].parent > 0.9
    assert scores.loc["all sites", "new"].parent == 0
    assert "north" in repr(second).partition("parent")[2]


def test_comparison_includes_the_earlier_test_samples_that_the_new_sites_lack(first, second):
    def rows(run, *names):
        files = (file for name in names for file in run.clients.glob(f"*/{name}.jsonl"))
        return {key for file in files for key in read_keys(file)}

    left = rows(first.seeds[0], "test") - rows(second.seeds[0], "private", "test")
    scores = second.comparison.loc["earlier sites", "old"]
    assert scores.num_samples == len(left) > 50 and scores.child > 0.85
    assert "At the earlier sites" in " ".join(repr(second).split())


def test_one_site_with_only_a_new_class_is_no_cause_for_warnings_about_the_old(first, tmp_path):
    arguments = {"overrides": settings(tmp_path), "progress": False}
    child = fedkd.fit({"east": table("a", 200, 1)}, "label", parent=first, **arguments)
    assert min(recalls(child.student, table("abce", 400, 9)).values()) > 0.85
    assert not {"empty_class", "no_better_than_constant"} & set(codes(child.warnings))


def test_class_that_a_new_one_displaces_is_named(first, tmp_path):
    child = fit(table("c", 1500, 1).assign(label="a"), tmp_path, parent=first)
    assert "The class 'c' fell" in " ".join(repr(child).split())


def test_third_generation_keeps_a_class_that_only_the_first_has_seen(second, tmp_path):
    third = fit(table("ab", 200, 2), tmp_path, parent=second.folder)
    assert min(recalls(third.student, table(CLASSES, 500, 9)).values()) > 0.85
    assert len(read_ancestors(third.seeds[0])) == 2 and third.comparison.unseen.all()
    assert 120 < Experience.load(third.seeds[0].main_student).counts["c"] < 200


def test_saved_student_learns_from_a_site_with_only_the_new_class(first, tmp_path):
    result = fit(table("a", 200, 1), tmp_path, parent=first.student)
    assert min(recalls(result.student, table("abce", 400, 9)).values()) > 0.8
    assert not result.comparison.unseen.any()
    assert fit(table("a", 200, 1), tmp_path, parent=first.student).folder == result.folder


@pytest.mark.parametrize("is_saved", [False, True])
def test_texts_keep_the_words_that_the_new_sites_lack(tmp_path, is_saved):
    parent = fit(texts("bc", 300), tmp_path)
    child = fit(texts("ab", 200, 1), tmp_path, parent=parent.student if is_saved else parent)
    assert min(recalls(child.student, texts("abc", 150, 9)).values()) > 0.85


@pytest.mark.long
@pytest.mark.parametrize("epsilon", [None, 8])
def test_images_keep_a_class_that_the_new_sites_lack(tmp_path, epsilon):
    from tests.models.tiny_backbone import save_checkpoint

    def images(channels, size, seed):
        rng = np.random.default_rng(seed)
        labels = rng.choice(channels, size)
        pixels = rng.integers(0, 100, (size, 16, 16, 3), np.uint8)
        pixels[np.arange(size), ..., labels] += 150
        return pixels, labels

    def train(channels, name="resnet", **arguments):
        model = {"model": "backbone", "name": str(tmp_path / name)}
        sites = [images(channels, 150, seed) for seed in range(2)]
        return fedkd.fit(
            sites,
            student=model,
            teachers=model,
            epsilon=epsilon,
            overrides=settings(tmp_path),
            **arguments,
        )

    save_checkpoint(tmp_path / "resnet")
    save_checkpoint(tmp_path / "other", seed=1)
    parent = train([0, 2])
    child = train([1, 2], parent=parent)
    assert child.student.score(*images([0, 1, 2], 90, 9)) > 0.9
    with raises((FedkdError, ValueError), code="parent_mismatch", key="student.model"):
        train([1, 2], "other", parent=parent)


@pytest.mark.long
@pytest.mark.parametrize("is_combined", [False, True])
def test_encoders_keep_a_class_that_the_new_sites_lack(tmp_path, is_combined):
    from tests.tiny_bert import write_tiny_bert

    name = write_tiny_bert(tmp_path / "bert", texts("abc", 99).text.tolist(), initializer_range=0.2)
    frozen = {"model": "encoder", "name": name}
    models = {"student": frozen, "teachers": frozen, "epsilon": 8, "algorithm": None}
    if is_combined:
        models = {"student": {"model": "bow", "encoder": name}}
    parent = fit(texts("bc", 600), tmp_path, **models)
    child = fit(texts("ab", 600, 1), tmp_path, parent=parent, **models)
    if not is_combined:  # The parent could not read the queries of a bag of words.
        unnamed = fit(texts("ab", 600, 1), tmp_path, parent=parent, algorithm=None)
        assert unnamed.student.model.encoder.name == child.student.model.encoder.name
    test = texts("c", 100, 9)
    assert recalls(child.student, test)["c"] > recalls(parent.student, test)["c"] - 0.3 > 0.3


@pytest.mark.long
@pytest.mark.parametrize("epsilon", [None, 3])
def test_gained_column_and_category_count_despite_a_heavy_parent(tmp_path, epsilon):
    def rows(size, seed, wards):
        """The parent can tell "b" from the rest, but only the new inputs tell "c" from "d"."""
        frame = table("bc", size, seed)
        rng = np.random.default_rng(seed + 1)
        ward = rng.choice(wards, size)
        dose = rng.normal(size=size).round(2)
        is_d = (frame.label == "c") & ((dose > 0) | (ward == "west"))
        return frame.assign(ward=ward, dose=dose, label=frame.label.mask(is_d, "d"))

    def private(wards, *more):
        fields = [*SCHEMA["fields"], {"name": "ward", "constraints": {"enum": wards}}, *more]
        return {"epsilon": epsilon, "schema": {"fields": fields}, "algorithm": None}

    old = ["north", "south"]
    new = [*old, "west"]
    dose = {"name": "dose", "type": "number", "constraints": {"minimum": -3, "maximum": 3}}
    earlier = rows(4000, 0, old).drop(columns="dose")
    parent = fit(earlier, tmp_path, **(private(old) if epsilon else {}))
    settings = private(new, dose) if epsilon else {"algorithm": None}
    child = fit(rows(1500, 2, new), tmp_path, parent=parent, **settings)
    test = rows(1000, 9, new)
    assert parent.student.score(test[[*COLUMNS, "ward"]], test.label) < 0.8
    assert child.student.score(test.drop(columns="label"), test.label) > 0.88


def test_private_child_keeps_a_class_that_its_sites_lack(tmp_path):
    private = {"schema": SCHEMA, "algorithm": None}
    parent = fit(table("bce", 1500), tmp_path, epsilon=3, **private)
    child = fit(table("abe", 900, 1), tmp_path, epsilon=1.3, parent=parent, algorithm=None)
    assert min(recalls(child.student, table("abce", 400, 9)).values()) > 0.8


@pytest.mark.parametrize("num_old", [0, 30])
def test_private_child_learns_new_classes_from_sites_with_few_old_rows(tmp_path, num_old):
    digits = load_digits(as_frame=True).frame.rename(columns={"target": "label"})
    train, test = digits[:1400], digits[1400:]
    pixel = {"type": "number", "constraints": {"minimum": 0, "maximum": 16}}
    schema = {"fields": [{"name": name, **pixel} for name in digits.columns[:-1]]}
    private = {"schema": schema, "epsilon": 8, "algorithm": None}
    old, new = train.query("label < 8"), train.query("label >= 8")
    parent = fit(old[num_old:], tmp_path, **private)
    child = fit(pd.concat([new, old[:num_old]]), tmp_path, parent=parent, **private)
    before, after = (pd.Series(recalls(each.student, test)) for each in (parent, child))
    assert after[:8].mean() > before[:8].mean() - 0.1 and after[8:].mean() > 0.6
    counts = Experience.load(child.seeds[0].main_student).counts
    assert 0.7 < sum(counts.values()) / len(train) < 1.1  # The stand-ins count only once.


def test_cross_validation_compares_both_on_all_unseen_rows(first, tmp_path):
    rows = pd.concat([table("bce", 600)[:100], table("abe", 200, 1)])
    scores = fit(rows, tmp_path, parent=first, cv=2).comparison.loc["all sites"]
    assert 200 <= scores.num_samples.sum() < 250 and scores.unseen.all()
    assert scores.num_samples["new"] == (rows.label == "a").sum()
    assert scores.parent["new"] == 0 and scores.child["new"] > 0.8


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments",
    [
        {"algorithm": "one-shot"},
        {"method": ["kd", "lelp"]},
        {"cv": 2},
        {"student": "sklearn", "algorithm": None},
    ],
    ids=str,
)
def test_other_routes_keep_a_missing_class(first, tmp_path, arguments):
    child = fit(table("abe", 400, 1), tmp_path, parent=first, **arguments)
    for student in child.seeds[0].students.iterdir():
        assert recalls(fedkd.load_student(student), table("c", 100, 9))["c"] > 0.8


@pytest.mark.parametrize(
    ("rows", "overrides", "key"),
    [
        (texts("bce", 200), {}, "data.input_type"),
        (table("bce", 200).drop(columns="near_a"), {}, "data.input_columns"),
        (table("bce", 200).assign(near_a=["x", "y"] * 100), {}, "schema"),
        (table("bce", 200), {"labels.keep": ["b", "c"]}, "labels.keep"),
    ],
    ids=["input type", "column gone", "column type", "class dropped"],
)
def test_unsuitable_parent_is_refused_before_any_work(first, tmp_path, rows, overrides, key):
    with raises((FedkdError, ValueError), code="parent_mismatch", key=key):
        fit(rows, tmp_path, overrides, parent=first)
    assert not list(tmp_path.glob("fit/*/0"))


def test_parent_must_be_a_student(tmp_path):
    with raises(TypeError, key="parent"):
        fit(table("bc", 100), tmp_path, parent=object())
    with raises((FedkdError, ValueError), code="no_completed_run"):
        fit(table("bc", 100), tmp_path, parent=tmp_path / "missing")


def test_run_from_its_own_name_continues_each_seed_in_another_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    table("bc", 200).to_csv("rows.csv", index=False)
    (tmp_path / "job.toml").write_text(
        'name = "job"\nseeds = [0, 1]\nclients.count = 2\nalgorithm.rounds = 1\n'
        'run.baselines = false\n[data]\nsource = "rows.csv"\ninput_type = "table"\n'
        "transfer.max_samples = 200\n"
    )
    generations = []
    for options in ([], ["--from", "runs/job"]):
        result = CliRunner().invoke(app, ["run", "job.toml", *options], catch_exceptions=False)
        assert result.exit_code == 0, result.output
        generations.append(completed_seeds(tmp_path / "runs/job"))
    assert CliRunner().invoke(app, ["check", "job.toml", *options]).exit_code == 0
    assert CliRunner().invoke(app, ["check", "job.toml", "--from", "missing"]).exit_code
    for parent, child in zip(*generations, strict=True):
        assert parent.root != child.root
        weights = "model.safetensors"
        copy = child.parent_student / weights
        assert copy.read_bytes() == (parent.main_student / weights).read_bytes()
