"""Queries that are drawn from a table's schema alone."""

import json
import warnings

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.data.schema import DataSchema
from fedkd.federation.run_directory import RunDirectory
from fedkd.generators import TableGenerator, schema_generator
from tests.errors import events

WIDTH = 60
SMALL = {"model": "mlp", "hidden_sizes": [32], "learning_rate": 0.01, "max_steps": 100}


def number(low, high, **properties):
    return {"type": "number", "constraints": {"minimum": low, "maximum": high}, **properties}


def schema_of(*fields):
    return DataSchema.from_dict({"fields": [{"name": f"x{i}", **f} for i, f in enumerate(fields)]})


def draw(*fields):
    return schema_generator(schema_of(*fields), 2).sample(4000, seed=0).to_python()


def fit(folder, sites, **overrides):
    """Distill with clients that release only probabilities, by default once."""
    keys = {"privacy.allow": ["predictions"], "run.baselines": False, "run.output_dir": str(folder)}
    keys |= {"teacher": SMALL, "student": SMALL, "data.test_size": 0}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # The tests read them from the run's events.
        return fedkd.fit(sites, label="label", overrides=keys | overrides).student


def accuracy(student, rows):
    return np.mean(student.predict(rows.drop(columns="label")) == rows.label)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("field", "common"),
    [
        pytest.param(number(0, 500, skewed=True, typicalRange=[0, 20]), 0, id="amounts"),
        pytest.param(number(0, 500), 0, id="undeclared skew"),
        pytest.param(number(1, 5, type="integer"), 1, id="ratings"),
        pytest.param({"type": "boolean"}, 0, id="indicators"),
        pytest.param(number(-30, 80), 0, id="gains and losses"),
        pytest.param(number(40, 100), 100, id="left-skewed"),
        pytest.param({"categories": ["down", "none", "up"]}, "none", id="categories"),
    ],
)
def test_some_rows_are_as_sparse_as_any_table(field, common):
    density = (draw(*[field] * WIDTH) != common).mean(axis=1)
    for low, high in [(0, 0.05), (0.05, 0.15), (0.15, 0.35)]:
        assert density.between(low, high, inclusive="right").sum() >= 50
    assert (density > 0.35).mean() > 0.5


def test_common_category_is_found_by_name_among_different_lists():
    fields = [{"categories": np.roll(["none", f"a{i}", f"b{i}"], i).tolist()} for i in range(WIDTH)]
    assert ((draw(*fields) == "none").mean(axis=1) > 0.8).mean() > 0.2


def test_sparse_rows_satisfy_the_schema():
    whole = number(0.5, 9.5, type="integer")
    wide = number(2, 8, typicalRange=[-5, 20])
    relative = number(0, 20, relativeTo={"field": "x1", "minimum": 1, "maximum": 3})
    rows = draw(whole, wide, relative, {"categories": ["a", "b"]}, {"categories": ["b", "c"]})
    assert set(rows.x0) == set(range(1, 10))
    assert rows.x1.between(2, 8).all()
    assert (rows.x2 - rows.x1).between(1 - 1e-9, 3 + 1e-9).all()
    assert (set(rows.x3), set(rows.x4)) == ({"a", "b"}, {"b", "c"})


def test_party_that_draws_no_sparse_rows_gets_another_id():
    generator = schema_generator(schema_of(number(0, 1), number(0, 1)), 2)
    dense = TableGenerator(generator.kind, generator.parameters)
    assert generator.draw(10, seed=0)[1] != dense.draw(10, seed=0)[1]


@pytest.mark.slow
def test_student_learns_a_sparse_table_from_probabilities(tmp_path):
    rng = np.random.default_rng(0)
    labels = rng.integers(2, size=1200)
    flags = rng.random((1200, WIDTH)) < np.where(labels, 0.15, 0.03)[:, None]
    rows = pd.DataFrame(flags.astype(int)).add_prefix("x").assign(label=labels)
    overrides = {"privacy.allow": ["predictions", "unvalidated_rounds"], "algorithm.rounds": 3}
    overrides["data.transfer.max_samples"] = 1000
    overrides["data.schema"] = schema_of(*[number(0, 1, type="integer")] * WIDTH)
    student = fit(tmp_path, {"a": rows[:400], "b": rows[400:800]}, **overrides)
    assert accuracy(student, rows[800:]) > 0.75  # One class for all rows would give 0.5.


@pytest.mark.slow
def test_skewed_column_is_not_mistaken_for_another_unit(tmp_path):
    values = np.random.default_rng(0).lognormal(1, 0.6, 200)
    rows = pd.DataFrame({"x0": values, "label": (values > 3).astype(int)})
    schema = {"fields": [{"name": "x0", **number(0, 500)}]}
    overrides = {"data.schema": schema, "data.transfer.max_samples": 300}
    student = fit(tmp_path, {"a": rows[:100], "b": rows[100:]}, **overrides)

    def warnings_about(inputs):
        samples = student.spec.read(inputs, "inputs")
        return [notice.code for notice in student.check_coverage({"inputs": samples})]

    assert warnings_about(rows[["x0"]]) == []
    assert warnings_about(1000 * rows[["x0"]]) == ["out_of_range"]


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("remedy", [None, "public rows", "typical range"])
def test_warning_blames_queries_that_miss_the_data_and_its_remedies_work(tmp_path, remedy):
    values = np.random.default_rng(0).normal(5000, 1, 1000)
    rows = pd.DataFrame({"x0": values, "label": (values > 5000).astype(int)})
    field = number(0, 10**6)
    overrides = {"teacher": {"model": "mlp"}}
    if remedy == "public rows":
        overrides["data.transfer"] = rows[800:].drop(columns="label")
    if remedy == "typical range":
        field["typicalRange"] = [4998, 5002]
    schema = tmp_path / "schema.json"
    schema.write_text(json.dumps({"fields": [{"name": "x0", **field}]}))
    overrides["data.schema"] = str(schema)

    student = fit(tmp_path / "runs", {"a": rows[:300], "b": rows[300:600]}, **overrides)

    (file,) = tmp_path.glob("runs/*/*/0/events.jsonl")
    folder = RunDirectory(file.parent)
    assert bool(events(folder, code="uninformative_queries")) == (remedy is None)
    assert not events(folder, code="constant_predictions")
    assert (accuracy(student, rows[600:800]) > 0.9) == (remedy is not None)
