"""Signals: their groups and shapes at each entry point, and the guide with its example."""

import re
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from PIL import Image
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer, StandardScaler

import fedkd
from fedkd.data.split.corpus import load_corpus
from fedkd.data.types.array import Arrays
from fedkd.errors import SEE_SIGNALS, ArgumentError, DataError, ScenarioError
from fedkd.models.modules.adapter import to_batch
from fedkd.models.tabular.estimator import SklearnModel
from tests.errors import raises

ROOT = Path(__file__).parents[3]
example = SimpleNamespace(**runpy.run_path(str(ROOT / "examples/signals.py")))
RNG = np.random.default_rng(0)
Y = np.arange(40) // 4 % 2
PEOPLE = np.arange(40) // 4
X = RNG.normal(size=(3, 40, 2, 16)).astype(np.float32)  # two sites, and public samples
PUBLIC = {"data.transfer": X[2]}
MLP = {"clients.count": 2, "student": "mlp", "teacher": "mlp"}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def fit_splits(monkeypatch):
    """Return a ``fit`` that returns the splits of its scenario, instead of training."""

    def load(scenario, *_, **__):
        return load_corpus(scenario.plan.data, scenario.labels, 0).splits

    monkeypatch.setattr("fedkd.app.api.fit._run", load)
    return fedkd.fit


def as_dicts(x, y, people):
    return torch.utils.data.StackDataset(x=torch.tensor(x), label=y, person=people)


def as_npz(x, y, people, suffix=""):
    arrays = {"x": x, "y": y, "person": people}
    np.savez(file := f"{people[0]}.npz", **{name + suffix: arrays[name] for name in arrays})
    return file


FORMS = {
    "array": lambda x, y, people: (x, y, people),
    "list": lambda x, y, people: (list(x), list(y), list(people)),
    "nested lists": lambda x, y, people: (x.tolist(), y, people),
    "tensors": lambda *arrays: tuple(map(torch.tensor, arrays)),
    "dicts": as_dicts,
    "npz": as_npz,
    "npz with splits": lambda *arrays: as_npz(*arrays, "_train"),
}


def assert_whole_people(splits):
    train, test = (set(splits[name].group) for name in ("train", "test"))
    assert (len(train), len(test), len(train | test)) == (16, 4, 20)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("is_flat", [False, True])
def test_samples_keep_their_values_and_people_stay_in_one_split(form, is_flat, fit_splits):
    samples = X[:, :, 0, :3] if is_flat else X
    sites = [FORMS[form](samples[site], Y, PEOPLE + 10 * site) for site in (0, 1)]
    group = None if isinstance(sites[0], tuple) else "person"
    splits = fit_splits(sites, group=group, overrides={"data.transfer": samples[2]})
    assert_whole_people(splits)
    test = splits["test"]
    expected = np.concatenate(samples[:2])[np.isin(np.arange(80) // 4, list(map(int, test.group)))]
    np.testing.assert_allclose(np.array(list(test.inputs)), expected, rtol=1e-6)


@pytest.mark.parametrize(
    "convert",
    [
        lambda x: [f"level {value}" for value in x[:, 0, 0]],
        lambda x: pd.DataFrame(x[:, 0, :2], columns=["a", "b"]),
        lambda x: [Image.fromarray((50 * np.abs(sample)).astype(np.uint8)) for sample in x],
    ],
    ids=["texts", "frame", "images"],
)
def test_other_input_types_take_groups(convert, fit_splits):
    sites = [(convert(X[site]), Y, PEOPLE + 10 * site) for site in (0, 1)]
    assert_whole_people(fit_splits(sites, overrides={"data.transfer": convert(X[2])}))


@pytest.mark.parametrize(
    "source",
    [
        (np.concatenate(X[:2]), [*Y, *Y], np.arange(80) // 4),
        ((X[0], Y, PEOPLE), (X[1], Y, PEOPLE + 10)),
    ],
    ids=["pooled", "by client"],
)
def test_scenario_takes_groups(source):
    data = {"source": source, "transfer": X[2]}
    scenario = fedkd.plan({"data": data, **MLP}).scenario
    assert_whole_people(load_corpus(scenario.plan.data, scenario.labels, 0).splits)


@pytest.mark.parametrize("samples", [X, X[:, :, 0]], ids=["array", "table"])
def test_groups_are_never_dropped_silently(samples):
    pair, triple = (samples[0], Y), (samples[1], Y, PEOPLE)
    with raises(ArgumentError, key="group"):
        fedkd.fit([pair, pair], group="person")
    with raises(ArgumentError, key="group", code="conflict"):
        fedkd.fit([triple, triple], group=False)
    with raises(ArgumentError, key="sites[1]['test']", code="missing_groups"):
        fedkd.fit([triple, {"train": triple, "test": pair}])
    with raises(ArgumentError, key="sites[1]", value=(3,)):
        fedkd.fit([triple, (*pair, PEOPLE[:3])])


def test_npz_features_take_a_schema_for_dp(fit_splits):
    bounds = {"type": "number", "constraints": {"minimum": -9, "maximum": 9}}
    schema = {"fields": [{"name": f"x{index}", **bounds} for index in range(16)]}
    sites = [as_npz(X[site, :, 0], Y, PEOPLE + 10 * site) for site in (0, 1)]
    assert_whole_people(fit_splits(sites, group="person", epsilon=8, schema=schema))


@pytest.mark.parametrize(
    ("shape", "declared", "expected"),
    [((8, 8), None, "image"), ((8, 8), "array", "array"), ((6, 50), None, "array")],
)
def test_npz_values_in_the_range_of_pixels_need_not_be_images(
    shape, declared, expected, fit_splits
):
    samples = RNG.random((3, 40, *shape))
    sites = [as_npz(samples[site], Y, PEOPLE + 10 * site) for site in (0, 1)]
    overrides = {"data.transfer": samples[2]} | ({"data.input_type": declared} if declared else {})
    assert fit_splits(sites, overrides=overrides)["train"].inputs.name == expected


@pytest.mark.parametrize("shapes", [[(2, 9), (2, 8)], [(9, 2), (8, 2)], [(9,), (8,)]])
@pytest.mark.parametrize("convert", [np.asarray, np.ndarray.tolist])
def test_recordings_of_unequal_length_are_refused_with_their_shapes(shapes, convert):
    recordings = [convert(RNG.normal(size=shape)) for shape in shapes * 20]
    with raises(ArgumentError, code="bad_array", value=shapes):
        fedkd.fit([(recordings, Y), (recordings, Y)])
    with raises(ArgumentError, code="bad_array", value=shapes):
        fedkd.distill([np.eye(2)[Y]], recordings, class_names=["a", "b"])


def test_errors_lead_to_swapped_axes_and_to_the_guide():
    with pytest.raises(ArgumentError, match=r"\(16, 2\).*\(2, 16\).*swapaxes"):
        fedkd.fit([(X[0], Y), (X[1].swapaxes(1, 2), Y)])
    with pytest.raises(ScenarioError, match=re.escape(SEE_SIGNALS)):
        fedkd.fit([(X[0], Y), (X[1], Y)])


def channel_spread(x):
    return x.std(axis=2)


@pytest.mark.parametrize("first_step", [FunctionTransformer(channel_spread), StandardScaler()])
def test_pipeline_gets_the_shape_that_it_can_read(first_step):
    pipeline = make_pipeline(first_step, LogisticRegression())
    name = f"signals-{type(first_step).__name__}"
    fedkd.register(lambda: pipeline, name)
    teacher = SklearnModel(estimator=name).fit(Arrays(X[0]), Y, 2, public=Arrays(X[2]), seed=0)
    own = X.reshape(3, 40, -1) if isinstance(first_step, StandardScaler) else X
    expected = pipeline.fit(own[0], Y).predict_proba(own[1])
    probs = teacher.estimator.predict_proba(teacher.encoder.read(Arrays(X[1])), teacher.encoder)
    np.testing.assert_allclose(probs, expected, atol=1e-4)


def test_distill_keeps_signals_as_arrays():
    def teacher(x):
        return np.eye(2)[(x[:, 1].mean(axis=1) > 0).astype(int)]

    transfer = X[0] + 2 * Y[:, None, None] - 1
    fedkd.distill(teacher, transfer, LogisticRegression(), class_names=[0, 1]).save("student")
    student = fedkd.load_student("student")
    assert student.score(X[1] + 2 * Y[:, None, None] - 1, Y) > 0.9
    with raises(DataError, code="bad_array", value=(2, 16)):
        student.predict(X[1].swapaxes(1, 2))


@pytest.mark.parametrize(
    "cells",
    [X[0, :, 0].tolist(), list(X[0]), list(map(str, X[0, :, 0])), [str([v, 1]) for v in range(40)]],
    ids=["lists", "matrices", "printed", "json"],
)
def test_column_of_vectors_is_never_read_as_words(cells):
    frame = pd.DataFrame({"age": RNG.integers(20, 80, 40), "vector": cells, "label": Y})
    options = {"input_column": ["age", "vector"], "class_names": [0, 1]}
    for call in (
        lambda: fedkd.fit([frame, frame]),
        lambda: fedkd.plan({"data": {"source": frame, "input_type": "table"}, **MLP}),
        lambda: fedkd.distill([np.eye(2)[Y]], frame, **options),
    ):
        with raises((ArgumentError, DataError), code="nested_values", value="vector"):
            call()


def test_suggested_line_expands_the_vectors():
    names = {"pd": pd, "df": pd.DataFrame({"v": list(X[0, :, 0]), "label": Y}, np.arange(40) + 5)}
    with pytest.raises(ArgumentError) as caught:
        fedkd.fit([names["df"], names["df"]])
    exec(re.findall(r"`(df = .*?)`", str(caught.value))[0], names)
    np.testing.assert_array_equal(names["df"].drop(columns="label"), X[0, :, 0])


def test_features_depend_on_one_window_and_find_its_frequency():
    x = np.sin(np.arange(64) * np.array([0.3, 0.3, 2.0])[:, None, None] + X[0, :3, :, :1])
    x[0, 1] = 0  # a sensor that is off
    rows = example.features(x)
    assert np.isfinite(rows).all()
    np.testing.assert_allclose(example.features(x[1:2]), rows[1:2])
    assert not np.allclose(rows[1], rows[2])
    with pytest.raises(ValueError, match=r"\(3, 64, 2\)"):
        example.features(x.swapaxes(1, 2))


def test_windows_inherit_label_and_person():
    recordings = [np.arange(14).reshape(2, 7), np.zeros((2, 3))]
    x, y, people = example.windows(recordings, ["a", "b"], [7, 8], length=3)
    assert x[1].tolist() == [[3, 4, 5], [10, 11, 12]]
    assert (y.tolist(), people.tolist()) == (["a", "a", "b"], [7, 7, 8])
    with pytest.raises(ValueError, match=r"\(7, 2\)"):
        example.windows([recordings[0].T], ["a"], [7], length=3)


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_guide_prints_documented_output(monkeypatch, capsys):
    fit = fedkd.fit

    def quick_fit(*args, overrides=None, **options):
        quick = {"algorithm.rounds": 1, "run.baselines": False}
        size = {} if "public" in options else {"data.transfer.max_samples": 200}
        return fit(*args, overrides=quick | size | (overrides or {}), **options)

    monkeypatch.setattr(fedkd, "fit", quick_fit)
    monkeypatch.setitem(sys.modules, "signals", example)
    page = (ROOT / "docs/tables.md").read_text("utf-8")
    code = "\n".join(re.findall(r"^```python\n(.*?)^```", page, re.S | re.M))
    exec(code, names := {})
    assert capsys.readouterr().out.splitlines() == re.findall(r"^print\(.*\)  # (.*)$", code, re.M)
    assert names["scores"].iloc[0] > 0.9


@pytest.mark.parametrize("value", [np.nan, -np.inf, 3e38])
def test_values_that_a_network_cannot_compute_with_are_refused(value):
    values = np.zeros((2, 3, 4), np.float32)
    values[1, 0, 0] = value
    assert list(Arrays(values).invalid_samples()) == [1]
    with raises(ArgumentError, code="not_finite"):
        to_batch(torch.nn.Identity(), values, "student")
