"""A run without a complete schema drafts the one that ``fedkd init`` would."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

import fedkd
from fedkd.app.cli.init import init
from fedkd.app.prepare.classifier_data import build_federation
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.schema import DataSchema, draft_schema
from fedkd.data.types.table import TableRows
from fedkd.models.onnx_export import export_onnx
from fedkd.models.onnx_inference import predict_onnx
from fedkd.models.tabular.preprocessing import TableEncoder

WORDS = ["seen", "today", "mild", "pain", "sleeps", "well", "no", "fever", "follow", "up", "rest"]


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def stays(count, seed=0):
    """Return patients whose outcome depends on the days between two dates that span five years."""
    rng = np.random.default_rng(seed)
    admitted = pd.Timestamp("2018-01-01") + pd.to_timedelta(rng.integers(0, 1800, count), "D")
    days = rng.integers(1, 21, count)
    columns = {"admitted": admitted, "discharged": admitted + pd.to_timedelta(days, "D")}
    columns["zip_code"] = rng.choice(np.arange(10_000, 90_000, 4000), count)
    return pd.DataFrame(columns | {"label": (days + rng.normal(0, 2, count) > 10) * 1})


def many_kinds(count):
    rng = np.random.default_rng(1)
    return stays(count).assign(
        age=rng.integers(20, 90, count),
        pain=rng.integers(1, 6, count),
        thal=rng.choice([3, 6, 7], count),
        smoker=rng.random(count) < 0.4,
        pixel=np.where(rng.random(count) < 0.02, rng.integers(1, 17, count), 0),
        income=rng.lognormal(10, 1.5, count).round(2),
        glucose=np.where(rng.random(count) < 0.1, -999, rng.normal(100, 15, count).round(1)),
        weight=np.where(rng.random(count) < 0.1, "unknown", rng.integers(50, 120, count)),
        dose=[f"{value:.2f}".replace(".", ",") for value in rng.random(count)],
        cost=[f"${value:,.2f}" for value in rng.uniform(10, 5000, count)],
        born=(pd.Timestamp("1950") + pd.to_timedelta(rng.integers(0, 9999, count), "D")).strftime(
            "%d/%m/%Y"
        ),
        ward=rng.choice(["north", "south", ""], count),
        job=[f"job {number}" for number in rng.zipf(1.5, count)],
        notes=[" ".join(rng.choice(WORDS, 4)) for _ in range(count)],
    )


def settings(table, fields=None, **data):
    """Write a table as both splits, so that the clients train on all of its rows."""
    table.to_csv("a.csv", index=False)
    data |= {"source": {"train": "a.csv", "test": "a.csv"}, "input_type": "table"}
    if fields is not None:
        Path("given.json").write_text(json.dumps({"fields": fields}))
        data["schema"] = "given.json"
    return {"name": "a", "data": data, "clients": {"count": 2}, "method": [{"name": "knot"}]}


def federation(table, fields=None, **data):
    return build_federation(parse_scenario(settings(table, fields, **data)), seed=0)


def details(data, code):
    return [notice.details for notice in data.warnings if getattr(notice, "code", "") == code]


@pytest.mark.slow
def test_init_python_and_draft_schema_agree_and_all_clients_read_that_schema():
    table = many_kinds(400)
    data = federation(table)
    schema = data.transfer.inputs.data_schema
    init(Path("a.csv"), label="label")
    assert DataSchema.read("a.schema.json") == schema
    assert draft_schema([pd.read_csv("a.csv").drop(columns="label")]) == schema
    for client in data.clients:
        assert client.train.inputs.data_schema == client.test.inputs.data_schema == schema
    categories = {column.name for column in schema.fields if column.kind == "category"}
    assert categories == {"zip_code", "thal", "ward", "job"}
    assert schema["discharged"].relative_to.field == "admitted"
    assert not details(data, "nearly_equal_columns")


def test_declarations_are_kept_and_nearly_equal_columns_are_named():
    fields = [
        {"name": "admitted", "type": "date", "constraints": {"minimum": "2000-01-01"}},
        {"name": "discharged", "type": "date"},
        {"name": "zip_code", "type": "number", "constraints": {"required": True, "minimum": 0}},
    ]
    data = federation(stays(200), fields)
    schema = data.transfer.inputs.data_schema
    assert schema["admitted"].constraints.minimum == "2000-01-01"
    assert (schema["zip_code"].type, schema["zip_code"].kind) == ("number", "number")
    assert schema["zip_code"].constraints.required and schema["zip_code"].bounds == (0, 90_000)
    assert schema["discharged"].relative_to is None
    pair = {"column": "discharged", "reference": "admitted"}
    assert details(data, "nearly_equal_columns") == [pair]


def test_simulation_drafts_the_range_of_a_declared_difference():
    discharged = {"name": "discharged", "type": "date", "relativeTo": {"field": "admitted"}}
    data = federation(stays(200), [{"name": "admitted", "type": "date"}, discharged])
    relative = data.transfer.inputs.data_schema["discharged"].relative_to
    assert (relative.minimum, relative.maximum) == (0, 20)


@pytest.mark.slow
def test_run_with_public_rows_names_the_columns_that_need_a_schema():
    stays(100, seed=1).to_csv("public.csv", index=False)
    data = federation(stays(200), transfer={"source": "public.csv"})
    assert details(data, "codes_as_numbers") == [{"column": "zip_code"}]
    assert details(data, "nearly_equal_columns")


def test_small_scale_keeps_its_order_and_gets_an_indicator_per_value():
    encoder = TableEncoder.from_schema(draft_schema([{"pain": [1, 2, 3, 4] * 5}]))
    features = encoder.transform({"pain": [1, 2, 3, 4]})
    assert (np.diff(features[:, 0]) > 0).all()
    np.testing.assert_array_equal(features[:, -4:], np.eye(4))


@pytest.mark.slow
@pytest.mark.parametrize(("num_codes", "num_left_out"), [(150, 0), (1100, 100)])
def test_up_to_a_thousand_frequent_categories_are_distinguished(num_codes, num_left_out):
    codes = [f"product of line {number}" for number in range(num_codes)] * 6
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"code": codes, "x": rng.random(len(codes))})
    if num_left_out:  # So many long names would be free text.
        table["code"] = table.code.str.replace(" ", "-")
    data = federation(table.assign(label=rng.integers(0, 2, len(codes))))
    without_schema = TableEncoder.fit(TableRows.from_columns(dict(table.items()), "table", None))
    assert len(without_schema.categories["code"]) == num_codes - num_left_out
    assert len(data.transfer.inputs.data_schema["code"].levels) == num_codes - num_left_out
    counts = [(found["column"], found["count"]) for found in details(data, "schema_other_category")]
    assert counts == ([("code", 6 * num_left_out)] if num_left_out else [])
    assert not details(data, "unknown_categories")


@pytest.mark.slow
def test_student_and_its_export_learn_the_gap_between_two_dates():
    brief = {"data.transfer.max_samples": 1000, "algorithm.rounds": 2, "teacher.max_steps": 30}
    run = fedkd.run(settings(stays(900)), brief | {"run.threads": 1, "run.baselines": False})
    new = stays(500, seed=1)
    probs = run.student.output_probabilities(new)
    assert roc_auc_score(new.label, probs[:, 1]) > 0.95
    export_onnx(find_student_dir(run.folder, None), Path("a.onnx"))
    np.testing.assert_allclose(predict_onnx(Path("a.onnx"), new), probs, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["init", "simulation"])
def test_draft_counts_people_instead_of_rows(route):
    table = many_kinds(300)[["ward", "zip_code", "notes", "label"]]
    table["person"] = [f"P{row}" for row in range(300)]
    table.loc[:19, ["person", "ward", "zip_code"]] = "P0", "secret", 99_123
    table.loc[:19, "notes"] += " secret"
    table.loc[20:24, ["ward", "zip_code"]] = "shared", 99_456
    table.loc[20:24, "notes"] += " shared"
    values = settings(table, group_column="person")
    if route == "init":
        init(Path("a.csv"), label="label", group="person")
        schema = DataSchema.read("a.schema.json")
    else:
        table[100:].assign(person="other").to_csv("b.csv", index=False)
        values["data"]["source"]["test"] = "b.csv"
        schema = build_federation(parse_scenario(values), seed=0).transfer.inputs.data_schema
    text = json.dumps(schema.to_dict())
    assert "secret" not in text and "99123" not in text
    assert text.count('"shared"') == 2 and "99456" in text
