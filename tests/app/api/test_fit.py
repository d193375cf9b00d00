"""``fedkd.fit`` infers what ``init`` does, and speaks of the user's sites, columns and labels."""

import json
import pickle
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from datasets import ClassLabel, Dataset
from sklearn.base import is_classifier
from sklearn.inspection import permutation_importance
from sklearn.metrics import get_scorer

import fedkd
from fedkd._utils.files import read_json
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.app.cli.init import init
from fedkd.app.run.task_type import make_plan
from fedkd.data.labels import LabelSpec
from fedkd.data.schema import DataSchema, apply_schema, draft_schema
from tests.errors import raises

pytestmark = pytest.mark.usefixtures("blank_charts")

NOTEBOOK = Path(__file__).parents[3] / "examples" / "quickstart.ipynb"
SMALL = {"data.transfer.max_samples": 300, "run.baselines": False}


def patients(seed, size=100):
    """Return a table in which only the age predicts the label."""
    rng = np.random.default_rng(seed)
    age = rng.normal(50, 10, size)
    columns = {"age": age, "bp": rng.normal(120, 9, size), "sex": rng.choice(["f", "m"], size)}
    return pd.DataFrame(columns).assign(ill=(age > 50).astype(int))


NORTH = patients(0)
SOUTH = patients(1)
X = NORTH[["age", "bp"]].to_numpy()


class NotRunError(Exception):
    pass


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def inferred(sites, label="ill", **options):
    """Return the scenario that ``fit`` would run."""

    def stop(scenario, on_warnings, **_):
        on_warnings(make_plan(scenario).warnings)
        raise NotRunError(scenario)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(NotRunError) as stopped:
        patch.setattr("fedkd.app.api.fit.simulate", stop)
        fedkd.fit(sites, label, **options)
    return stopped.value.args[0]


@pytest.mark.slow
def test_fit_and_init_infer_the_same_scenario():
    files = [Path("north.csv"), Path("south.csv")]
    for file, rows in zip(files, (NORTH, SOUTH), strict=True):
        flag = [1, None] * 50  # Whether it is missing varies.
        rows.assign(id=range(100), study=7, flag=flag).to_csv(file, index=False)
    init(files[0], [files[1], Path("mine.toml")], label="ill")
    expected = fedkd.load_scenario("mine.toml")
    scenario = inferred(files)
    assert scenario.data.input_columns == expected.data.input_columns
    assert scenario.data.input_columns == ("age", "bp", "sex", "flag")
    assert DataSchema.read(scenario.data.schema_) == DataSchema.read(expected.data.schema_)
    for table in ("labels", "clients", "teacher", "student", "algorithm", "privacy"):
        assert getattr(scenario.plan, table) == getattr(expected.plan, table)


@pytest.mark.slow
def test_student_is_a_classifier_of_the_given_arrays_and_labels():
    def pair(rows):
        return np.c_[np.ones(len(rows)), rows.age, rows.bp], rows.ill.astype(str).to_numpy()

    inputs, labels = pair(SOUTH)
    labels[0] = None
    result = fedkd.fit([pair(NORTH), (inputs, labels)], overrides=SMALL)
    student = pickle.loads(pickle.dumps(result.student))
    new = pair(patients(2))
    assert is_classifier(student)
    assert list(student.classes_) == list(fedkd.load_student(result.folder).classes_) == ["0", "1"]
    assert min(get_scorer(name)(student, *new) for name in ("accuracy", "roc_auc")) > 0.85
    assert permutation_importance(student, *new).importances_mean.argmax() == 1
    assert sum("sites[1]" in warning for warning in result.warnings) == 1
    assert str(Path.cwd()) not in repr(result)
    assert result.sites.empty


@pytest.mark.slow
@pytest.mark.parametrize("classes", [[0, 1], [0.0, 1.0], [False, True], [" a", " b"], ["0", "1"]])
def test_labels_keep_their_type_and_spelling(classes):
    texts = [f"note number {i}" for i in range(80)]
    scenario = inferred([(texts[:40], classes * 20), (texts[40:], pd.Categorical(classes * 20))])
    decoded = LabelSpec(original=scenario.labels.original).decode(fedkd.plan(scenario).class_names)
    assert repr(decoded.tolist()) == repr(classes)


def with_classes(*class_sets):
    return [patients(i).assign(ill=np.resize(names, 100)) for i, names in enumerate(class_sets)]


@pytest.mark.parametrize("num_peers", [1, 3])
@pytest.mark.parametrize(
    ("usual", "own"),
    [
        (["no", "yes"], ["N", "Y"]),
        (["no", "yes"], [0]),
        ([0, 1], [1, 2]),
        ([0, 1], [-1, 1]),
        ([0, 1, 2, 3], [1, 2, 3, 4]),
    ],
)
def test_site_with_another_coding_of_the_labels_is_refused(usual, own, num_peers):
    sites = with_classes(*[usual] * num_peers, own)
    with raises(ValueError, key=f"sites[{num_peers}]", value="ill", code="different_coding"):
        inferred(sites)


@pytest.mark.parametrize("class_sets", [["ny", "01", [False, True]], ["ny", "NY", "ft"]])
def test_codings_without_a_majority_are_refused(class_sets):
    with raises(ValueError, key="sites[2]", code="different_coding"):
        inferred(with_classes(*map(list, class_sets)))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("class_sets", "overrides", "expected"),
    [
        (["ab", "cd", "ef"], {}, "abcdef"),
        (["ab", "ab", "ac"], {}, "abc"),
        (["01", "01", "012"], {}, "012"),
        (["01", "01", "0"], {}, "01"),
        (["a", "b"], {}, "ab"),
        (["aA", "aA", "A"], {}, "Aa"),
        (["01", "12"], {"labels.keep": ["0", "1", "2"]}, "012"),
        (["ny", "NY"], {"labels.rename": {"N": "n", "Y": "y"}}, "ny"),
        (["ny", "01"], {"labels.rename": {"0": "n", "1": "y"}}, "ny"),
    ],
)
def test_label_skew_and_declared_classes_are_accepted(class_sets, overrides, expected, capsys):
    scenario = inferred(with_classes(*map(list, class_sets)), overrides=overrides)
    assert sorted(fedkd.plan(scenario).class_names) == list(expected)
    assert not (overrides and "No site has all" in capsys.readouterr().err)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pattern", "is_used"), [("%d/%m/%Y", True), ("%m/%d/%Y", False), ("%Y-%m-%d", True)]
)
def test_dates_in_different_formats_do_not_become_categories(pattern, is_used, capsys):
    days = pd.date_range("2020-01-01", periods=100, freq="D")
    early = days[np.arange(100) % 12]  # These also read as month first.
    sites = [
        NORTH.assign(seen=days.strftime("%d/%m/%Y")),
        SOUTH.assign(seen=days.strftime(pattern)),
        patients(2).assign(seen=early.strftime("%d/%m/%Y")),
    ]
    schema = DataSchema.read(inferred(sites).data.schema_)
    assert [column.kind for column in schema.fields if column.name == "seen"] == ["date"] * is_used
    assert ("%d/%m/%Y" in capsys.readouterr().err) != is_used


def test_durations_are_days_in_training_and_prediction():
    sites = [rows.assign(stay=pd.to_timedelta(rows.age, "D")) for rows in (NORTH, SOUTH)]
    schema = DataSchema.read(inferred([s.drop(columns="age") for s in sites]).data.schema_)
    assert schema["stay"].bounds == draft_schema(sites)["age"].bounds
    np.testing.assert_allclose(
        apply_schema(schema, {"stay": list(sites[0].stay)})[0]["stay"], NORTH.age
    )


def test_class_labels_of_datasets_stay_indices():
    kind = ClassLabel(names=["well", "ill"])
    sites = [Dataset.from_pandas(rows).cast_column("ill", kind) for rows in (NORTH, SOUTH)]
    assert inferred(sites).labels.original == {"well": 0, "ill": 1}


@pytest.mark.slow
def test_changed_file_starts_a_new_run_under_the_same_site_name():
    scenarios = []
    for rows in (SOUTH, patients(2), SOUTH):
        rows.to_csv("export.csv", index=False)
        scenarios.append(inferred({"north": NORTH, "south": "export.csv"}))
    assert scenarios[0].folder() == scenarios[2].folder() != scenarios[1].folder()
    assert [client.name for client in fedkd.plan(scenarios[2]).clients] == ["north", "south"]


def test_unused_columns_do_not_stay_on_disk():
    rows = patients(0, 200).assign(name=[f"Pat{i}" for i in range(200)], ward=[1, 2] * 100)
    inferred(rows.groupby("ward"))
    assert [pd.read_parquet(file).name.count() for file in Path().rglob("*.parquet")] == [0, 0]


@pytest.mark.parametrize("privacy", [{"epsilon": 1}, {"overrides": {"privacy.epsilon": 1}}])
def test_dp_needs_a_schema_and_offers_a_draft_that_runs(privacy):
    with pytest.raises(ValueError) as refusal:
        fedkd.fit([NORTH, SOUTH], "ill", **privacy)
    names = {}
    exec(str(refusal.value).partition("\n\n")[2], names)
    assert names["schema"] == refusal.value.value
    with raises(ValueError, key="schema", code="schema_required"):
        fedkd.fit([NORTH, SOUTH], "ill", schema=names["schema"], **privacy)
    del names["schema"]["origin"]
    assert inferred([NORTH, SOUTH], schema=names["schema"], **privacy).privacy.epsilon == 1


def declared(*arguments):
    return draft_schema(*arguments).model_copy(update={"origin": "declared"})


@pytest.mark.slow
def test_schema_alone_selects_the_inputs():
    sites = [NORTH.assign(sex="f"), SOUTH.assign(sex="f")]
    scenario = inferred(sites, epsilon=1, schema=declared([NORTH], ["age", "sex", "ill"]))
    assert scenario.data.input_columns == ("age", "sex")


@pytest.mark.slow
def test_continuous_label_keeps_other_measurements_and_needs_public_bins_under_dp():
    sites = [rows.assign(months=12 * rows.age) for rows in (NORTH, SOUTH)]
    assert inferred(sites, "age").data.input_columns == ("bp", "sex", "ill")
    private = {"epsilon": 1, "schema": declared([NORTH], ["bp"])}
    with raises(ValueError, key="bins"):
        inferred(sites, "age", bins=3, **private)
    assert inferred(sites, "age", bins=[0, 50, 100], **private).labels.values == (25, 75)


def test_repeated_headings_are_numbered_as_in_a_file():
    sites = [
        rows.set_axis(rows.columns.str.replace("bp", "age"), axis=1) for rows in (NORTH, SOUTH)
    ]
    assert DataSchema.read(inferred(sites).data.schema_).names[:2] == ("age", "age.1")


@pytest.mark.slow
def test_run_takes_a_schema_as_an_object():
    schema = declared([NORTH, SOUTH])
    for given in (schema, schema.to_dict()):
        data = {"source": [NORTH, SOUTH], "label_column": "ill", "schema": given}
        plan = fedkd.plan({"data": data, "privacy.epsilon": 1})
        assert DataSchema.read(plan.scenario.data.schema_) == schema


@pytest.mark.parametrize(
    ("sites", "key", "value"),
    [
        (NORTH, "sites", "DataFrame"),
        ([], "sites", 0),
        ({"train": NORTH, "test": SOUTH}, "sites", ["train", "test"]),
        ({"north": NORTH, "south": SOUTH[:0]}, "sites['south']", None),
        ([NORTH, "absent.csv"], "sites[1]", "absent.csv"),
        ([NORTH, SOUTH.drop(columns="ill")], "label", "ill"),
        ([NORTH, SOUTH.assign(ill=np.nan)], "sites[1]", "ill"),
        ([NORTH, SOUTH.assign(ill=SOUTH.ill > 0)], "sites[1]", "ill"),
        ([NORTH, SOUTH[["age", "ill"]]], "sites[1]", ["bp", "sex"]),
        ([(NORTH, NORTH.ill), (SOUTH, SOUTH.ill)], "sites[0]", "ill"),
        ([(X, NORTH.ill), (X, NORTH.ill[1:])], "sites[1]", (99,)),
        ([(X, NORTH.ill), (X[:, :1], NORTH.ill)], "sites[1]", None),
    ],
)
def test_bad_input_is_named_before_training(sites, key, value):
    with pytest.raises((ValueError, TypeError)) as refusal:
        inferred(sites)
    assert (refusal.value.key, refusal.value.value) == (key, value)
    assert ".parquet" not in str(refusal.value)


@pytest.mark.slow
@pytest.mark.long
def test_example_notebook_runs_and_tabulates_each_sites_gain(monkeypatch):
    def open_brief(settings, overrides, **options):
        brief = {"data.transfer.max_samples": 300, "teacher.max_steps": 10, "student.max_steps": 30}
        brief["run.baselines"] = "privacy.epsilon" not in settings
        return open_scenario(settings | brief, overrides, **options)

    monkeypatch.setattr("fedkd.app.api.fit.open_scenario", open_brief)
    names = {}
    for cell in json.loads(NOTEBOOK.read_text("utf-8"))["cells"]:
        if cell["cell_type"] == "code":
            exec("".join(cell["source"]), names)
    result = names["result"]
    sites = result.sites
    assert list(sites.index) == list(names["sites"])
    for name, saved in read_json(result.seeds[0].result)["sites"]["clients"].items():
        assert sites.own[name] == saved["scores"]["own"]["brier"]
    np.testing.assert_allclose(sites.gain, sites.own - sites.personalized)
    np.testing.assert_allclose(sites.student_gain, sites.own - sites.student)
    assert sites.gain.between(sites.gain_low, sites.gain_high).all()
    assert names["private"].metrics.epsilon.iloc[0] <= 2.001


@pytest.mark.parametrize(
    ("last", "typical"), [("9999-12-31", ("2013-01-01", "2013-12-31")), ("2014-06-01", None)]
)
def test_placeholder_date_does_not_set_the_scale_of_its_column(last, typical):
    dates = [*pd.date_range("2013-01-01", periods=300).astype(str), *[last] * 5]
    assert draft_schema([pd.DataFrame({"day": dates})])["day"].typical_range == typical


def test_named_label_may_have_a_class_of_its_own_name(tmp_path):
    files = [tmp_path / "north.csv", tmp_path / "south.csv"]
    for size, file in enumerate(files, 80):
        rows = (f"{'abcdefgh'[row % 8]},{'ill' if row % 3 else 'well'}\n" for row in range(size))
        file.write_text("ward,ill\n" + "".join(rows))
    assert inferred(files).data.label_column == "ill"
