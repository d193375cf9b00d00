"""Sites whose classes differ, or that spell and number them differently."""

import joblib
import numpy as np
import pandas as pd
import pytest
import skops.io
from datasets import ClassLabel, Dataset
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline

import fedkd
from fedkd.app.run.calibrate import calibrate_student
from fedkd.data.class_table import ClassTable
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.errors import FedkdError, FedkdWarning
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.training.rare_features import drop_rare_features
from fedkd.results.seed_result import read_result
from tests.errors import raises

NAMES = ["billing", "delivery", "login", "returns", "fraud"]
OWN = [[*NAMES[:2], own] for own in NAMES[2:]]
QUICK = {"run.baselines": False, "data.transfer.max_samples": 400, "student.max_steps": 60}


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def tickets(classes, size=90, seed=0):
    rng = np.random.default_rng(seed)
    labels = rng.choice(classes, size)
    rows = (
        [f"{word}{rng.integers(5)}" for word in (label[::-1], label[::-1], "any", "the", "a", "of")]
        for label in labels
    )
    return pd.DataFrame({"text": list(map(" ".join, rows)), "label": labels})


def pipeline():
    return make_pipeline(TfidfVectorizer(), LogisticRegression())


def trained(rows):
    return pipeline().fit(rows.text, rows.label)


def as_dataset(rows, names=NAMES):
    numbered = Dataset.from_pandas(rows.assign(label=rows.label.map(names.index)))
    return numbered.cast_column("label", ClassLabel(names=names))


def fit(sites, overrides=(), **arguments):
    if "parent" not in arguments:
        arguments = {"public": PUBLIC, "share": "probabilities"} | arguments
    return fedkd.fit(sites, overrides=QUICK | dict(overrides), progress=False, **arguments)


def worst_recall(student):
    rows = tickets(NAMES, 200, seed=9)
    return (student.predict(list(rows.text)) == rows.label).groupby(rows.label).mean().min()


def codes(result):
    return {getattr(warning, "code", "") for warning in result.warnings}


SITES = [tickets(own, seed=seed) for seed, own in enumerate(OWN)]
PUBLIC = list(tickets(NAMES, 400, seed=8).text)


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"overrides": {"privacy.secure_aggregation": True, "run.chunk_size": 150}},
        {"method": {"name": "knot", "weights": "norm"}},
        {"share": None},
        {"teachers": pipeline()},
        {"teachers": None, "algorithm": "one-shot"},
    ],
    ids=["plain", "secure", "norm", "instance weights", "unfitted", "built-in"],
)
def test_class_of_a_single_site_is_learned(arguments):
    teachers = [{"model": trained(rows), "num_train_samples": 90} for rows in SITES]
    result = fit(SITES, **{"teachers": teachers} | arguments)
    assert worst_recall(result.student) > 0.85
    assert not codes(result) & {"disjoint_classes", "few_public_samples", "similar_classes"}


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", [None, 8])
def test_set_of_classes_is_in_the_ledger_and_never_sent_under_dp(epsilon):
    result = fit(SITES, algorithm="one-shot", epsilon=epsilon)
    assert ("size, classes and model type" in " ".join(str(result).split())) == (epsilon is None)
    (seed,) = result.seeds
    sent = [entry["arrays"] for entry in seed.records("ledger") if entry["arrays"]]
    assert {name for arrays in sent for name in arrays} == {
        "probs",
        *([] if epsilon else ["classes"]),
    }
    assert list(read_result(seed).contents) == ["probabilities"]


@pytest.mark.slow
@pytest.mark.parametrize("share", [None, "probabilities"])
def test_unfitted_pipeline_trains_under_dp(share):
    (seed,) = fit(SITES, teachers=pipeline(), epsilon=8, share=share).seeds
    assert {"pate"} == {e["mechanism"][:4] for e in seed.records("ledger") if e["arrays"]}


def test_distill_names_a_class_that_no_teacher_has():
    with pytest.warns(FedkdWarning) as caught:
        fedkd.distill(list(map(trained, SITES)), PUBLIC, class_names=[*NAMES, "odd"], epochs=5)
    (lost,) = (w.message for w in caught if getattr(w.message, "code", "") == "lost_classes")
    assert "odd" in str(lost)


def test_distill_merges_saved_pipelines_without_being_told_the_classes():
    joblib.dump(trained(SITES[0].assign(label=SITES[0].label.str.upper())), "first.joblib")
    student = fedkd.distill(["first.joblib", *map(trained, SITES[1:])], PUBLIC, epochs=5)
    rows = tickets(NAMES, 200, seed=9)
    assert len(student.classes_) == 5 and student.score(list(rows.text), rows.label) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("is_brought", [True, False])
def test_update_from_one_site_adds_its_class_and_keeps_those_that_it_lacks(is_brought):
    parent = fit(SITES[:2], teachers=list(map(trained, SITES[:2])))
    child = fit(
        {"west": SITES[2]}, parent=parent, teachers=trained(SITES[2]) if is_brought else None
    )
    assert worst_recall(child.student) > 0.85


@pytest.mark.slow
def test_no_gain_is_reported_over_a_teacher_that_may_know_the_test_set():
    sites = [tickets(own, 300, seed) for seed, own in enumerate(OWN)]
    result = fit(sites, {"run.baselines": True}, teachers=[trained(sites[0]), "bow", "bow"])
    assert list(result.sites.num_test_samples == 0) == [True, False, False]
    assert result.sites.student_gain.isna().tolist()[0]


@pytest.mark.slow
def test_declared_numbers_serve_partitions_files_teachers_updates_and_scores():
    parts = [tickets(NAMES[k : k + 2], seed=k) for k in range(4)]
    as_dataset(parts[1]).to_parquet("declared.parquet")
    as_dataset(parts[2]).to_csv("numbers.csv")
    sites = [as_dataset(parts[0]), "declared.parquet", "numbers.csv", as_dataset(parts[3])]
    parent = fit(sites, teachers={0: trained(as_dataset(parts[0]).to_pandas())})
    rows = tickets(NAMES, seed=7)
    numbered = as_dataset(rows).to_pandas()
    assert parent.student.score(list(rows.text), rows.label) > 0.9
    assert parent.student.score(list(rows.text), numbered.label) > 0.9
    later = pd.concat([numbered, tickets(["other"], 30).assign(label=5)])
    assert sorted(fit([later], parent=parent).student.classes_) == [0, 1, 2, 3, 4, 5]
    with raises((FedkdError, ValueError), code="different_coding"):
        fit([numbered.assign(label=numbered.label + 1)], parent=parent)


@pytest.mark.parametrize(
    ("table", "labels", "expected"),
    [
        (ClassTable().with_sources([("a", "b")]), ["1"], {"1": "b"}),
        (ClassTable().with_sources([("a", "b")]), ["1", "2"], {}),
        (ClassTable().with_sources([("a", "b"), ("b", "a")]), ["1"], {}),
        (ClassTable().with_sources([("1", "2")]), ["0", "1"], {}),
        (ClassTable({"a": 0, "b": 1}), ["0", "2"], {"0": "a"}),
        (ClassTable({"a": "a"}), ["A", "0"], {"A": "a"}),
    ],
)
def test_number_stands_for_a_class_only_if_that_is_unambiguous(table, labels, expected):
    assert table.spellings([labels]) == expected


@pytest.mark.slow
def test_names_that_may_be_one_class_get_the_line_that_maps_them():
    sites = [tickets(["neg", "positive"]), tickets(["negative", "positive"], seed=1)]
    (warning,) = (w for w in fit(sites).warnings if getattr(w, "code", "") == "similar_classes")
    assert 'labels.rename = { "neg" = "negative" }' in warning
    with raises((FedkdError, ValueError), mentions=['{ "neg" = "negative" }']):
        fit([sites[1]] * 2, teachers=trained(sites[0]))
    renamed = fit(sites, {"labels.rename": {"neg": "negative"}}, teachers=list(map(trained, sites)))
    assert list(renamed.student.classes_) == ["negative", "positive"]
    with raises(ValueError, mentions=["{'neg': 'negative'}"]):
        fedkd.distill(list(map(trained, sites)), PUBLIC)


@pytest.mark.slow
def test_sites_that_each_number_their_classes_are_named():
    def numbered(order, seed):
        rows = tickets(NAMES[:4], 250, seed)
        return rows.assign(label=rows.label.map(dict(zip(NAMES[:4], order, strict=True))))

    orders = {"north": (0, 1, 2, 3), "south": (3, 1, 0, 2), "west": (2, 0, 1, 3)}
    sites = {name: numbered(order, seed) for seed, (name, order) in enumerate(orders.items())}
    result = fit(sites, {"run.baselines": True, "algorithm.rounds": 1}, share=None)
    (warning,) = (w for w in result.warnings if getattr(w, "code", "") == "different_numbering")
    assert all(name in warning for name in orders)


def test_text_pipeline_never_sees_a_word_of_one_person():
    texts = drop_rare_features(SklearnModel(), Texts(["Flu for Ada!", "flu for Bob!"]), 2)
    assert [text.split() for text in texts] == [["Flu", "for", "!"], ["flu", "for", "!"]]


@pytest.mark.parametrize("suffix", [".joblib", ".skops"])
def test_saved_pipeline_of_a_table_gets_its_own_columns(suffix):

    rows = pd.DataFrame({"a": [0.0, 1, 2, 3], "b": [1.0, 0, 1, 0]})
    model = LogisticRegression().fit(rows[["b"]], list("xyxy"))
    (joblib if suffix == ".joblib" else skops.io).dump(model, f"model{suffix}")
    probs = FrozenTeacher(name=f"model{suffix}").predict_proba(
        TableRows.from_columns(dict(rows), "rows", None), ["Y", "z", "X"]
    )
    assert probs.argmax(axis=1).tolist() == [2, 0, 2, 0] and not probs[:, 1].any()


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        (["1", "0"], ["good", "bad"]),
        (["NEG", "GOOD"], ["bad", "good"]),
        (["1", "2"], ["1", "2"]),  # They count from one.
        (["LABEL_0", "LABEL_1"], ["LABEL_0", "LABEL_1"]),
        (["Good", "GOOD"], ["Good", "GOOD"]),  # The teacher tells them apart.
    ],
)
def test_teacher_is_looked_up_by_declared_numbers_and_earlier_names(labels, expected):
    table = ClassTable(renamed={"neg": "bad"}).with_sources([("neg", "good")])
    assert list(table.with_classes(["bad", "good"]).look_up(labels).values()) == expected


def test_teacher_with_the_final_classes_is_not_renamed_again():
    table = ClassTable(renamed={"1": "0", "2": "1"}).with_classes(["0", "1"])
    assert table.look_up(["0", "1"]) == {"0": "0", "1": "1"}
    assert table.look_up(["1", "2"]) == {"1": "0", "2": "1"}


@pytest.mark.slow
def test_run_looks_up_saved_teachers_and_the_servers_file_like_its_sites():
    rows = tickets(NAMES, 300)
    numbered = as_dataset(rows).to_pandas()
    joblib.dump(trained(numbered), "numbers.joblib")
    joblib.dump(trained(rows.assign(label=rows.label.str.upper())), "capitals.joblib")
    as_dataset(tickets(NAMES, seed=3)).to_csv("server.csv")
    scenario = {
        "data": {"source": as_dataset(rows), "transfer": {"source": PUBLIC}},
        "labels": {"rename": {"fraud": "abuse"}},
        "clients": {"count": 2},
        "teacher": {
            "model": "frozen",
            "name": "numbers.joblib",
            "override": [{"clients": [1], "name": "capitals.joblib"}],
        },
        "server": {"source": "server.csv"},
    }
    student = fedkd.run(scenario, overrides=QUICK, progress=False).student
    new = tickets(NAMES, seed=7)
    assert student.score(new, new.label.replace("fraud", "abuse")) > 0.9


@pytest.mark.slow
def test_calibration_file_has_the_numbers_that_the_student_predicts(tmp_path):
    fit([as_dataset(tickets(NAMES, seed=seed)) for seed in (0, 1)]).student.save("student")
    as_dataset(tickets(NAMES, seed=3)).to_csv("held_out.csv")
    _, warnings = calibrate_student(tmp_path / "student", "held_out.csv", tmp_path / "calibrated")
    assert not warnings
