"""Tables with a declared or inferred schema, in scenarios, ``distill``, predictions and exports."""

import numpy as np
import pandas as pd
import polars
import pyarrow as pa
import pytest
from scipy.sparse import csr_matrix
from sklearn.linear_model import LogisticRegression

import fedkd
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.schema import DataSchema, draft_schema
from fedkd.data.split.corpus import load_corpus
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import decode_inputs, encode_inputs
from fedkd.data.types.table import TableRows
from fedkd.errors import ArgumentError, ArgumentTypeError, StructuredError
from fedkd.models.onnx_export import export_onnx
from fedkd.models.onnx_inference import predict_onnx
from fedkd.models.tabular.preprocessing import TableEncoder
from tests.errors import raises

FEATURES = ["age", "glucose", "smoker", "ward"]
WARDS = ["north", "south", "east", "west"]
WORDS = [
    "seen",
    "today",
    "reports",
    "mild",
    "pain",
    "sleeps",
    "well",
    "no",
    "fever",
    "follow",
    "up",
    "next",
    "week",
    "advised",
    "rest",
]
# The best possible accuracy is 0.93. Without one of the columns, it is at most 0.84.
USES_ALL_COLUMNS = 0.89


def patients(count, seed):
    rng = np.random.default_rng(seed)
    age, glucose = rng.integers(20, 90, count), rng.normal(100, 15, count).round(1)
    smoker, ward = (rng.random(count) < 0.4) * 1, rng.choice(WARDS, count)
    risk = (age - 55) / 20 + (glucose - 100) / 15 + 2 * smoker + 2 * (ward == "north") - 1.3
    label = np.where(risk + rng.normal(0, 0.4, count) > 0, "ill", "well")
    return pd.DataFrame(dict(zip(FEATURES, (age, glucose, smoker, ward), strict=True), label=label))


def birth_dates(frame):
    days = pd.to_timedelta(frame.age * 365 + frame.index % 365, "D")
    return frame.assign(age=pd.Timestamp("2024-01-01") - days)


def with_notes(frame, signal=False):
    rng = np.random.default_rng(len(frame))
    notes = pd.Series([" ".join(rng.choice(WORDS, 9)) for _ in frame.index])
    if signal:
        return frame.assign(smoker=notes + np.where(frame.smoker, ". Smokes!", ""))
    return frame.assign(notes=notes)


def messy(frame):
    """Write every column in a notation that needs parsing."""
    frame = with_notes(birth_dates(frame), signal=True)
    glucose = frame.glucose.map(lambda value: f"${value * 100:,.2f}").mask(frame.index == 3, "-")
    ward = frame.ward.map(dict(zip(WARDS, (2, 1, 3, 7), strict=True)))
    return frame.assign(age=frame.age.dt.strftime("%d/%m/%Y"), glucose=glucose, ward=ward)


def scenario(tmp_path, private, public, schema=None):
    data = {
        "source": private,
        "transfer": {"source": public, "num_augmented": 0},
        "input_type": "table",
    }
    if schema is not None:
        schema.write(tmp_path / "schema.json")
        data["schema"] = str(tmp_path / "schema.json")
    run = {"output_dir": str(tmp_path), "threads": 1, "baselines": False}
    tables = {"data": data, "clients": {"count": 2}, "algorithm": {"rounds": 2}, "run": run}
    model = {"model": "mlp", "max_steps": 40}
    return tables | {"method": "cross-entropy", "teacher": model, "student": dict(model)}


def accuracy(student, new):
    return (np.array(student.predict(new)) == new.label).mean()


def codes(warnings):
    return {(w.code, w.details.get("column")) for w in warnings if hasattr(w, "code")}


def read(frame, schema):
    return TableRows.from_columns(dict(frame.items()), "frame", None).apply(schema)[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "warning"),
    [
        (birth_dates, ("inferred_type", "age")),
        (lambda f: f.assign(glucose=f.glucose.astype(str) + "%"), ("inferred_type", "glucose")),
        (lambda f: f.assign(glucose=f.glucose.where(f.index % 10 > 0, -999)), None),
        (with_notes, ("inferred_type", "notes")),
    ],
    ids=["dates", "percentages", "missing code", "notes"],
)
def test_common_columns_are_learned_without_a_schema(tmp_path, change, warning):
    private, public, new = (change(patients(n, n)) for n in (600, 200, 1000))
    settings = scenario(tmp_path, private, public.drop(columns="label"))
    plan = fedkd.plan(settings)
    found = codes(plan.warnings + plan.notes)
    assert warning in found if warning else found == {("weak_public_set", None)}
    assert accuracy(fedkd.run(settings).student, new) > USES_ALL_COLUMNS - 0.01


@pytest.mark.slow
def test_augmentation_teaches_declared_columns_that_are_constant_in_public_rows(tmp_path):
    private, public = patients(600, 0), patients(200, 1).assign(glucose=np.nan, smoker=0)
    settings = scenario(tmp_path, private, public, draft_schema([private]))
    assert ("ignored_column", None) in codes(fedkd.plan(settings).warnings)
    run = fedkd.run(settings, {"data.transfer.num_augmented": 800})
    assert accuracy(run.student, patients(1000, 2)) > USES_ALL_COLUMNS


@pytest.mark.slow
def test_schema_is_saved_with_the_student_and_its_export(tmp_path):
    private, public, new = (messy(patients(n, n)) for n in (600, 200, 1000))
    run = fedkd.run(scenario(tmp_path, private, public, draft_schema([private])))
    (tmp_path / "schema.json").unlink()
    assert accuracy(run.student, new) > USES_ALL_COLUMNS - 0.02
    new = new[new.age.str[:2] < "13"].head(20)  # Alone, these dates could have the month first.
    new.to_csv(file := tmp_path / "new.csv")
    lines = predict_arguments(run.folder, [str(file)])
    assert tuple(line.split()[0] for line in lines) == tuple(run.student.predict(new))
    export_onnx(find_student_dir(run.folder, None), tmp_path / "a.onnx")
    probs = predict_onnx(tmp_path / "a.onnx", new)
    np.testing.assert_allclose(probs, run.student.output_probabilities(new), atol=1e-5)
    with pytest.warns(RuntimeWarning, match="'glucose'.*5 €"):
        probs = run.student.predict_proba(new[:2].assign(glucose="5 €"))
    np.testing.assert_array_equal(probs, run.student.predict_proba(new[:2].assign(glucose=None)))


def test_preprocessing_depends_on_the_schema_alone():
    schema = draft_schema([messy(patients(200, 0))], FEATURES)
    rows = read(messy(patients(9, 1)), schema)
    assert TableEncoder.fit(rows) == TableEncoder.from_schema(schema)
    assert decode_inputs(encode_inputs(rows)).data_schema == schema
    assert rows.augment(5, np.random.default_rng(0)).schema == rows.schema


@pytest.mark.slow
def test_onnx_preprocessing_finds_words_and_missing_codes():
    from onnxruntime import InferenceSession

    number = {"name": "x", "type": "number", "constraints": {"minimum": 0, "maximum": 9}}
    text = {"name": "notes", "freeText": True, "vocabulary": ["pain", "übel"]}
    schema = DataSchema.from_dict({"fields": [number, text], "missingValues": ["-9", "99"]})
    encoder = TableEncoder.from_schema(schema)
    cells = {"x": [-9, 99, 4.5], "notes": ["PAIN,\nÜbel", "pain_2 painful übel-2", ""]}
    inputs = {"numbers": np.c_[cells["x"]], "categories": np.array(cells["notes"], object)[:, None]}
    (actual,) = InferenceSession(encoder.to_onnx().SerializeToString()).run(None, inputs)
    expected = [[0, 1, 0, 1, 1], [0, 1, 0, 0, 1], [0, 0, 1, 0, 0]]
    assert actual.tolist() == encoder.transform(cells).tolist() == expected


@pytest.mark.parametrize("declared", [False, True])
def test_column_that_one_site_lacks_or_adds_is_reported(tmp_path, declared):
    sites = {"a": patients(30, 0).drop(columns="age"), "b": patients(30, 1).assign(bmi=25.5)}
    for name, site in sites.items():
        site.to_csv(tmp_path / f"{name}.csv", index=False)
    draft_schema(sites.values(), FEATURES).write(tmp_path / "schema.json")
    data = DataConfig(
        source=[str(tmp_path / f"{name}.csv") for name in sites],
        input_type="table",
        test_size=0,
        schema=str(tmp_path / "schema.json") if declared else None,
    )
    corpus = load_corpus(data, LabelsConfig(), 0)
    expected = {("schema_absent", "age"), ("schema_extra" if declared else "schema_absent", "bmi")}
    assert expected <= codes(corpus.warnings)
    ages = corpus.splits["train"].inputs.to_python().age
    np.testing.assert_array_equal(ages, [np.nan] * 30 + sites["b"].age.tolist())


@pytest.mark.slow
def test_violations_are_refused_unless_they_are_repaired(tmp_path):
    private, public = patients(100, 0), patients(40, 1).drop(columns="label")
    age = {"name": "age", "type": "integer", "constraints": {"minimum": 0, "maximum": 120}}
    schema = DataSchema.from_dict({"fields": [age]})
    private.loc[:6, "age"] = 500
    settings = scenario(tmp_path, private, public, schema)
    with raises(StructuredError, value="age", code="schema_out_of_range", mentions=["7 values"]):
        fedkd.plan(settings)
    repaired = codes(fedkd.plan(settings, {"data.on_bad_cells": "repair"}).warnings)
    private = codes(fedkd.plan(settings, {"privacy.epsilon": 3.0}).warnings)
    assert ("schema_out_of_range", "age") in repaired & private
    schema.model_copy(update={"origin": "drafted"}).write(tmp_path / "schema.json")
    drafted = codes(fedkd.plan(settings).warnings)
    assert ("schema_out_of_range", "age") not in drafted


@pytest.mark.slow
def test_private_run_refuses_a_drafted_schema(tmp_path):
    private, public = patients(200, 0), patients(60, 1)
    settings = scenario(tmp_path, private, public, draft_schema([private, public]))
    with raises(StructuredError, key="data.schema", code="schema_required"):
        fedkd.run(settings, {"privacy.epsilon": 3.0})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "num_numeric"),
    [
        (lambda f: f.assign(age=pd.cut(f.age, [0, 40, 60, 100])), 2),
        (lambda f: f.assign(age=f.age.astype(object).where(f.index % 5 > 0, "unknown")), 3),
        (pa.table, 3),
        (polars.from_pandas, 3),
    ],
    ids=["intervals", "numbers and a word", "arrow", "polars"],
)
def test_frame_types_are_read(tmp_path, change, num_numeric):
    private, public = change(patients(60, 0)), change(patients(40, 1)[FEATURES])
    fedkd.plan(scenario(tmp_path, private, public))
    student = fedkd.distill(np.eye(2)[np.arange(40) % 2], public, epochs=1)
    assert len(student.predict(private)) == 60
    student.save(tmp_path / "student")
    categorical = InputSpec.load(tmp_path / "student").schema["categorical"]
    assert len(categorical) == len(FEATURES) - num_numeric


def test_sparse_matrix_is_refused_by_its_type():
    with raises(ArgumentTypeError, key="transfer", value="csr_matrix"):
        fedkd.distill(np.full((9, 2), 0.5), csr_matrix(np.eye(9)))


@pytest.mark.slow
@pytest.mark.parametrize("declared", [False, True])
def test_distill_learns_dates_amounts_codes_and_text(declared):
    private, public, new = (patients(n, n) for n in (600, 800, 1000))
    teacher = LogisticRegression(max_iter=999).fit(pd.get_dummies(private[FEATURES]), private.label)
    probs = teacher.predict_proba(pd.get_dummies(public[FEATURES]))
    transfer = messy(public)[FEATURES]
    options = {"schema": draft_schema([transfer])} if declared else {"input_column": FEATURES}
    student = fedkd.distill(probs, transfer, class_names=teacher.classes_, **options)
    assert accuracy(student, messy(new)) > USES_ALL_COLUMNS - 0.01
    if declared:
        with raises(ArgumentError, value="ward"):
            fedkd.distill(probs, transfer.assign(ward=5), **options)
