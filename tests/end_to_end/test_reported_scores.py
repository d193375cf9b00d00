"""A reported score is the one that ``predict`` gives on the same rows, on every route."""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import accuracy_score, log_loss

import fedkd
from fedkd._utils.files import read_arrays
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.prepare.folds import split_fold
from fedkd.app.run.calibrate import calibrate_student
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.student_predictions import predict_arguments, write_predictions
from fedkd.data.schema import DataSchema, draft_schema
from fedkd.data.types.spec import InputSpec
from fedkd.errors import FedkdWarning, StructuredError
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.ledger import iter_entries
from fedkd.models.tabular.preprocessing import TableEncoder
from tests.data.groups import scenario
from tests.errors import raises
from tests.patients import PATIENT_SCHEMA, patients, visits

BRIEF = {"run.baselines": False, "data.transfer.max_samples": 100}
ONE_SHOT = {"name": "one-shot"}


def later_patients(size=40):
    """Return rows with every kind of cell that differs from the training rows."""
    rows = patients(size, 9).astype({"age": float, "glucose": str})
    rows.loc[:5, "age"] = [130, 2, 40.5, np.inf, -np.inf, np.nan]
    rows.loc[6:10, "glucose"] = ["400", "#DIV/0!", "inf", "1,200", "99,5"]
    rows.loc[11:13, "ward"] = ["annex", None, " north "]
    return rows


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_reports(result, probs, labels):
    reported = result.metrics.iloc[0]
    classes = result.student.classes_
    assert np.ptp(probs, axis=0).max() > 1e-3, "constant predictions would pass trivially"
    assert reported.accuracy == pytest.approx(accuracy_score(labels, classes[probs.argmax(axis=1)]))
    assert reported.nll == pytest.approx(log_loss(labels, probs, labels=classes), rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["drafted", "declared", "private"])
def test_table_has_its_reported_scores_on_every_route(kind, tmp_path):
    later = later_patients()
    sites = [{"train": patients(80, i), "test": later[i::2]} for i in range(2)]
    options = {"schema": None if kind == "drafted" else PATIENT_SCHEMA}
    options |= {"epsilon": 8.0} if kind == "private" else {"algorithm": ONE_SHOT}
    result = fedkd.fit(sites, "outcome", student="mlp", overrides=BRIEF, **options)
    probs = result.student.predict_proba(later)
    assert_reports(result, probs, later.outcome)

    result.student.save("saved")
    np.testing.assert_allclose(fedkd.load_student("saved").predict_proba(later), probs, atol=1e-6)
    for file in ("later.csv", "later.parquet"):
        getattr(later, f"to_{file.partition('.')[2]}")(file, index=False)
        lines = write_predictions(tmp_path / "saved", [file], tmp_path / "out.csv")
        written = pd.read_csv("out.csv").filter(like="probability")
        np.testing.assert_allclose(written, probs, atol=1e-6)
        assert "schema_invalid" in {getattr(line, "code", "") for line in lines}
    local = fedkd.personalize(result.student, later, later.outcome, teacher=None)
    np.testing.assert_allclose(local.predict_proba(later), local.blend.apply(probs), atol=1e-6)
    calibration, _ = calibrate_student(
        find_student_dir(result.folder, None), "later.csv", tmp_path / "calibrated"
    )
    assert calibration.confidence_before == pytest.approx(probs.max(axis=1).mean(), rel=1e-5)


@pytest.mark.slow
def test_run_without_a_schema_reads_files_like_its_student():
    later = later_patients()
    later.to_csv("later.csv", index=False)
    patients(160).to_csv("earlier.csv", index=False)
    data = {"source": {"train": "earlier.csv", "test": "later.csv"}, "on_bad_cells": "repair"}
    data |= {"input_type": "table", "label_column": "outcome"}
    data["transfer"] = {"from": "train", "max_samples": 60}
    models = {"teacher": {"model": "mlp"}, "student": {"model": "mlp"}, "algorithm": ONE_SHOT}
    result = fedkd.run({"data": data, "clients": {"count": 2}, **models}, {"run.baselines": False})
    assert result.student.spec.schema_origin == "inferred"
    assert_reports(result, result.student.predict_proba(later), later.outcome)
    lines = predict_arguments(result.folder, ["later.csv"])[: len(later)]
    assert [line.split()[0] for line in lines] == result.student.predict(later).tolist()


def other_inputs(kind, size, *, is_later=False):
    rng = np.random.default_rng(size)
    labels = np.arange(size) % 2
    if kind == "text":
        texts = [f"{('poor', 'fine')[k]} film w{rng.integers(999)}" for k in labels]
        odd = ["NA", " fine\n", "12.0", "ＦＩＮＥ", "unseen"] if is_later else []
        return [*odd, *texts[len(odd) :]], labels
    shape = {"vector": (3,), "signal": (2, 5), "image": (8, 8)}[kind]
    values = rng.random((size, *shape)) + labels.reshape(-1, *[1] * len(shape)) / 4
    values *= 1.5 if is_later else 1
    if kind == "vector" and is_later:
        values[:2, 0] = np.inf, np.nan
    return ((values * 2000).astype(np.uint16) if kind == "image" else values), labels


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["text", "vector", "signal", "image"])
def test_other_input_types_have_their_reported_scores(kind):
    inputs, labels = other_inputs(kind, 20, is_later=True)
    tests = [(inputs[:10], labels[:10]), (inputs[10:], labels[10:])]
    sites = [{"train": other_inputs(kind, 30 + i), "test": tests[i]} for i in range(2)]
    overrides = BRIEF | {"data.transfer.source": other_inputs(kind, 40)[0]}
    if kind == "image":
        overrides |= {"data.input_type": "image", "teacher.epochs": 3, "student.epochs": 3}
    result = fedkd.fit(sites, algorithm=ONE_SHOT, overrides=overrides)
    assert_reports(result, result.student.predict_proba(inputs), labels)


def clinic(frame, tables=None, schema=PATIENT_SCHEMA, **data):
    DataSchema.from_dict(schema).write(file := Path("schema.json"))
    data = {"group_column": None, "transfer": {"from": "train", "max_samples": 10}} | data
    return scenario(frame, tables, schema=str(file), **data)


@pytest.mark.parametrize("cv", [None, 3])
def test_held_out_rows_and_folds_are_not_clipped_but_training_rows_are(cv):
    frame = patients(90).assign(age=lambda rows: rows.age + 100)
    options = {"cv": cv} if cv else {}
    data = build_federation(clinic(frame, on_bad_cells="repair", **options), 0)
    for client in (split_fold(data, 0, cv, 0) if cv else data).clients:
        assert set(client.train.inputs.arrays()["age"]) == {99}
        assert client.test.inputs.arrays()["age"].min() >= 120


def test_later_rows_may_exceed_a_drafted_schema_and_get_one_warning():
    earlier = visits().drop(columns="patient_id")
    numbers = earlier.columns[:-1]
    earlier[:50].assign(**(earlier[numbers] + 100)).to_csv("b.csv", index=False)
    draft = draft_schema([earlier], numbers).to_dict()
    source = {"train": "a.csv", "test": "b.csv"}
    data = build_federation(clinic(earlier, schema=draft, source=source), 0)
    assert all(client.test.inputs.numbers.min() > 90 for client in data.clients)
    (warning,) = (notice for notice in data.warnings if notice.code == "schema_out_of_range")
    assert (warning.details["columns"], warning.details["count"]) == (list(numbers), 400)
    with raises(StructuredError, code="schema_out_of_range"):
        build_federation(clinic(earlier, schema=draft | {"origin": "declared"}, source=source), 0)


@pytest.mark.slow
def test_infinity_is_missing_in_any_form_and_in_the_exported_graph():
    from onnxruntime import InferenceSession

    values = np.array([[np.inf, 1], [-np.inf, 2], [np.nan, 3]])
    spec = InputSpec("table", (), {"columns": ["x0", "x1"], "categorical": []})
    with pytest.warns(FedkdWarning):
        rows = spec.read(values, "inputs")
    assert np.isnan(rows.numbers[:, 0]).all()
    encoder = TableEncoder.from_schema(draft_schema([{"x0": [0.5, 9], "x1": [0.5, 9]}]))
    session = InferenceSession(encoder.to_onnx().SerializeToString())
    expected = encoder.transform(np.where(np.isinf(values), np.nan, values))
    np.testing.assert_allclose(session.run(None, {"numbers": values})[0], expected, atol=1e-6)


@pytest.mark.slow
def test_person_in_both_splits_pays_for_both_from_one_budget():
    later = later_patients().assign(id=lambda rows: rows.index)
    earlier = patients(160).assign(id=lambda rows: rows.index % 40)
    sites = [{"train": earlier[i::2], "test": later[i::2]} for i in range(2)]
    overrides = BRIEF | {"clients.evaluate_student": True}
    overrides["privacy.statistics"] = [{"name": "evaluation"}]
    result = fedkd.fit(
        sites, "outcome", group="id", schema=PATIENT_SCHEMA, epsilon=8.0, overrides=overrides
    )
    assert "groups_in_both_splits" in {getattr(text, "code", "") for text in result.warnings}
    expected = np.sort(result.student.predict_proba(later)[:, 0])
    clients = sorted(result.seeds[0].clients.iterdir())
    local = np.concatenate([read_arrays(client / "student.npz")["probs"] for client in clients])
    np.testing.assert_allclose(np.sort(local[:, 0]), expected, atol=1e-5)
    for client in clients:
        charged = [entry for entry in iter_entries(client / "ledger.jsonl") if entry["event"]]
        assert {"evaluation"} < {entry["kind"] for entry in charged}
        assert {entry["unit"] for entry in charged} == {"person"}
        events = [PrivacyEvent.from_dict(entry["event"]) for entry in charged]
        total = compute_epsilon(events, charged[-1]["delta"])
        assert compute_epsilon(events[:-1], charged[-1]["delta"]) < total <= 8
