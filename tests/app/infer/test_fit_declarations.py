"""``fedkd.fit`` uses what pandas objects declare, counts every row and warns about its guesses."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.run.task_type import make_plan
from fedkd.data.schema import DataSchema
from fedkd.data.types.python_samples import select_samples
from fedkd.errors import ScenarioError
from tests.errors import raises

ROWS = np.arange(200)
CODES = ROWS % 20


@dataclass
class Planned:
    """Stands in for the results of a run."""

    plan: Any
    warnings: tuple = ()
    fit_warnings: tuple = ()

    def with_warnings(self, warnings):
        return Planned(self.plan, self.warnings, warnings)

    def details(self, code):
        return [w.details for w in self.fit_warnings if getattr(w, "code", "") == code]


@pytest.fixture(autouse=True)
def _plan_instead_of_running(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def plan_only(scenario, on_warnings, **_):
        plan = make_plan(scenario)
        on_warnings(plan.warnings)
        return Planned(plan)

    monkeypatch.setattr("fedkd.app.api.fit.simulate", plan_only)


def sites(**columns):
    numbers = np.random.default_rng(0).normal(size=(2, len(ROWS), 2))
    frames = [pd.DataFrame(values, columns=["a", "b"]) for values in numbers]
    return [frame.assign(label=frame.a + frame.b > 0).assign(**columns) for frame in frames]


@pytest.mark.slow
def test_dtypes_decide_how_inputs_are_read():
    columns = {
        "unordered": (pd.Categorical(CODES, range(20)).remove_categories(0), "category"),
        "halves": (pd.Categorical(CODES / 2), "category"),
        "long": (pd.Categorical(CODES + 10**17), "category"),
        "ordered": (pd.Categorical(CODES, ordered=True), "number"),
        "strings": (pd.array(CODES.astype(str), "string"), "category"),
        "unparsed": (np.where(CODES, CODES.astype(str), "?"), "number"),
        "bands": (pd.cut(CODES, 3), "category"),
        "flag": (pd.array([True, False, None, True] * 50, "boolean"), "number"),
        "seen": (pd.date_range("2020", periods=200, freq="h", tz="Asia/Tokyo"), "date"),
    }
    result = fedkd.fit(sites(**{name: cells for name, (cells, _) in columns.items()}), group=False)
    schema = DataSchema.read(result.plan.scenario.data.schema_)
    assert [schema[name].kind for name in columns] == [kind for _, kind in columns.values()]
    assert len(schema["long"].levels) == 20 and not result.details("schema_unknown_category")
    assert [found["column"] for found in result.details("ambiguous_reading")] == ["strings"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "order", [["seed", "bud", "fruit"], [3, 1, 2], pd.interval_range(0, 15, 3)]
)
def test_ordered_labels_are_ordinal(order):
    frames = sites(label=pd.Categorical.from_codes(ROWS % 3, order, ordered=True))
    for given in (frames, [(frame[["a", "b"]], frame.label) for frame in frames]):
        values = fedkd.fit(given).plan.scenario.labels.values
        assert values == {str(name): position for position, name in enumerate(order)}


def test_contradicting_orders_are_not_used():
    labels = [pd.Categorical(list("xyzx") * 50, list(o), ordered=True) for o in ("xyz", "yxz")]
    result = fedkd.fit([f.assign(label=y) for f, y in zip(sites(), labels, strict=True)])
    assert result.details("different_orders") and not result.plan.scenario.labels.values


@pytest.mark.parametrize("dtype", ["category", "string"])
def test_declared_classes_are_not_binned(dtype):
    assert len(fedkd.fit(sites(label=pd.Series(CODES + 0.5).astype(dtype))).plan.class_names) == 20


@pytest.mark.slow
@pytest.mark.parametrize(
    ("levels", "group"),
    [
        ({"patient_id": ROWS // 4}, "patient_id"),
        ({"visit": ROWS % 10, "patient_id": ROWS // 10}, "patient_id"),
        ({"animal": ROWS // 4, "visit": ROWS % 4}, "animal"),
        ({"day": pd.to_datetime(ROWS // 4, unit="D")}, None),
        ({"row": ROWS * 3}, None),
    ],
)
def test_repeated_index_is_the_group_and_never_an_input(levels, group):
    data = fedkd.fit([f.set_index(list(levels)) for f in sites(**levels)]).plan.scenario.data
    assert (data.group_column, DataSchema.read(data.schema_).names) == (group, ("a", "b"))


@pytest.mark.slow
def test_index_can_be_named_like_a_column():
    frames = [frame.set_index("who") for frame in sites(who=ROWS // 4)]
    assert fedkd.fit(frames, group="who").plan.scenario.data.group_column == "who"
    assert fedkd.plan({"data": {"source": frames, "input_type": "table", "group_column": "who"}})
    assert select_samples(frames[0], ["who"], "X") == {"who": list(ROWS // 4)}


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["place", ["place", "wing"]])
@pytest.mark.parametrize("dropna", [True, False])
def test_rows_without_a_groupby_key_are_used_or_counted(keys, dropna):
    place = pd.Categorical(["n/e", "s", "s", None] * 50, ["n/e", "s", "unused"])
    groups = pd.concat(sites(place=place, wing=1)).groupby(keys, dropna=dropna, observed=False)
    result = fedkd.fit(groups)
    assert result.details("rows_without_site") == [{"count": 100}] * dropna
    assert len(result.plan.clients) == 3 - dropna


def test_rows_of_an_unread_split_are_counted():
    splits = [{"train": f[:150], "validation": f[150:170], "test": f[170:]} for f in sites()]
    assert fedkd.fit(splits).details("unused_rows") == [{"count": 20}] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("columns", "label", "code"),
    [
        ({"duration": ROWS * 1.5, "status": ROWS % 2}, "duration", "survival_target"),
        ({"label": ["x", "y", "x|y", "z"] * 50}, "label", "multi_label_target"),
        ({"product_id": CODES}, "label", "guessed_role"),
    ],
)
def test_guess_about_a_column_only_warns(columns, label, code):
    assert fedkd.fit(sites(**columns), label).details(code)


@pytest.mark.slow
def test_header_may_recur_as_a_category():
    for name, frame in zip("ns", sites(smoker=["smoker", "never"] * 100), strict=True):
        frame.rename(columns={"label": "ill"}).to_csv(f"{name}.csv", index=False)
    data = fedkd.fit(["n.csv", "s.csv"], "ill").plan.scenario.data
    assert "smoker" in DataSchema.read(data.schema_).names


@pytest.mark.slow
def test_sample_weights_are_not_an_input():
    result = fedkd.fit(sites(sample_weight=CODES / 7, weight=ROWS / 3))
    assert result.plan.scenario.data.input_columns == ("a", "b", "weight")
    assert result.details("unused_columns")


def test_directory_that_even_root_cannot_write_to_is_named():
    with raises(ScenarioError, key="run.output_dir"):
        fedkd.fit(sites(), overrides={"run.output_dir": "/sys/runs"})


@pytest.mark.slow
@pytest.mark.parametrize("cells", [["950", "1.250 "], ["01/02/2020", "03/04/2021"], [3, 6, 7, 7]])
def test_offered_field_is_accepted_as_a_schema(cells):
    frames = sites(x=np.resize(cells, len(ROWS)))
    (found,) = fedkd.fit(frames).details("ambiguous_reading")
    result = fedkd.fit(frames, schema={"fields": [found["field"], {"name": "a", "type": "number"}]})
    assert not result.details("ambiguous_reading") + result.details("schema_invalid")


@pytest.mark.slow
def test_texts_may_be_categorical_and_have_an_index():
    frames = sites(text=pd.Categorical([f"note on day {n}" for n in ROWS]), user_id=CODES)
    result = fedkd.fit([frame.set_index("user_id")[["text", "label"]] for frame in frames])
    assert result.plan.scenario.data.group_column == "user_id"


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
def test_categories_may_be_spelled_like_missing_values(ordered):
    names = {"pain": ["None", "mild"], "region": ["NA", "null"], "doses": ["None", 1]}
    columns = {n: pd.Categorical.from_codes(ROWS % 3 - 1, c, ordered) for n, c in names.items()}
    schema = DataSchema.read(fedkd.fit(sites(**columns)).plan.scenario.data.schema_)
    for name, categories in names.items():
        assert set(schema[name].levels) == set(map(str, categories))
