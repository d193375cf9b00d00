"""Tables: parsing, preprocessing, scikit-learn teachers and every command that reads them."""

import csv

import numpy as np
import pandas as pd
import pytest
import tomli_w
from sklearn.compose import make_column_transformer
from sklearn.ensemble import HistGradientBoostingClassifier
from sklearn.neighbors import KNeighborsClassifier
from sklearn.preprocessing import OneHotEncoder, RobustScaler
from sklearn.svm import SVC

import fedkd
from fedkd.app.audit.run import audit_run
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.readers.files import read_files
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.roles.data_profile import ColumnRoles, infer_column_roles
from fedkd.data.schema.inference import parse_column
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import decode_inputs, encode_inputs
from fedkd.errors import DataError, StructuredError
from fedkd.models.onnx_export import export_onnx
from fedkd.models.onnx_inference import predict_onnx
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.tabular import estimator as estimator_module
from fedkd.models.tabular.estimator import ESTIMATORS, SklearnModel
from fedkd.models.tabular.mlp import MLP
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.training.trainer import predict_proba
from tests.app.deploy.federation import init_deployment, set_policy
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure
from tests.data.types.customers import customers
from tests.errors import raises, run_cli
from tests.logistic import logistic_regression

FEATURES = ["income", "plan", "age"]
SHORT = {"model": "mlp", "epochs": 10, "learning_rate": 0.03}


def rows(frame, columns=FEATURES):
    return InputSpec("table", columns).read(frame, "frame")


def accuracy(student):
    new = customers(100, 9)
    return (student.predict(new.iloc[:, ::-1]) == new.label.to_numpy()).mean()


@pytest.fixture
def scenario(tmp_path):
    return {
        "name": "table",
        "data": {
            "source": customers(400),
            "input_type": "table",
            "transfer": {"from": "train", "max_samples": 80, "num_augmented": 0},
        },
        "clients": {"count": 2},
        "teacher": {"model": "sklearn", "estimator": "DecisionTreeClassifier"},
        "student": SHORT,
        "method": [{"name": "cross-entropy"}],
        "run": {"output_dir": str(tmp_path)},
    }


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        ([" 1e3", "?", "", None, pd.NA, "TRUE", False], [1000, *[np.nan] * 4, 1, 0]),
        (["0,5", "1,095"], [0.5, 1.095]),
        (["1.0", 1, "3+", "NA", "18_24"], ["1.0", "1", "3+", "", "18_24"]),
        ([*range(30), "12 kg"], [*range(30), np.inf]),
    ],
)
def test_column_types_are_inferred(cells, expected):
    np.testing.assert_array_equal(parse_column(cells), expected)


def test_keys_do_not_depend_on_format_or_column_order():
    table = rows(frame := customers(30))
    other = rows(frame.astype(str), FEATURES[::-1]).conform(table.schema, "other")
    for same in (other, decode_inputs(encode_inputs(table)), rows(table.to_python())):
        assert same.content_keys() == table.content_keys()
    assert not set(rows(frame.assign(plan="x")).content_keys()) & set(table.content_keys())
    assert decode_inputs(encode_inputs(table[:0])).schema == table.schema
    with raises(ValueError, code="malformed_inputs"):
        decode_inputs(encode_inputs(table)[:-32])


def test_mlp_features_equal_a_scikit_learn_pipeline_fitted_on_public_rows():
    public, private = customers(40), customers(20, 1).replace("basic", "secret")
    one_hot = OneHotEncoder(handle_unknown="ignore")
    scaler = RobustScaler(unit_variance=True)
    oracle = make_column_transformer((scaler, ["income", "age"]), (one_hot, ["plan"]))
    z = oracle.fit(public).transform(private)
    expected = np.c_[np.arcsinh(np.nan_to_num(z[:, :2])), private.age.isna(), z[:, 2:]]
    model = MLP().build(2, seed=0, public_inputs=rows(public), fit_inputs=rows(private))
    actual = model.embed(private)
    np.testing.assert_allclose(actual @ actual.T, expected @ expected.T, atol=1e-5)  # in any order


@pytest.mark.parametrize(
    "columns", [["income"], ["plan"], [*FEATURES, "empty", "constant", "code"]]
)
def test_onnx_preprocessing_equals_transform(columns):
    from onnxruntime import InferenceSession

    frame = customers(30).assign(empty=None, constant=0.1, code=[3, 6, 7] * 10)
    encoder = TableEncoder.fit(rows(frame, columns))
    session, probe = InferenceSession(encoder.to_onnx().SerializeToString()), encoder.probe_rows()
    probe.numbers[0] = 1e300
    (actual,) = session.run(None, {i.name: getattr(probe, i.name) for i in session.get_inputs()})
    np.testing.assert_allclose(actual, encoder.transform(probe), atol=1e-5, equal_nan=False)


@pytest.mark.parametrize("classes", [(0, 2), (1, 1)])
@pytest.mark.parametrize("name", ESTIMATORS)
def test_estimator_of_a_small_client_with_missing_classes_reloads(name, classes, tmp_path):
    table = rows(frame := customers(16), ["income"])
    label = np.where(frame.income > 5e4, *classes)
    sizes = ESTIMATORS[name]().get_params().keys() & {"n_estimators", "max_iter"}
    teacher = SklearnModel(estimator=name, params=dict.fromkeys(sizes, 10))
    teacher.fit(table, label, 4, public=table, seed=0).save(tmp_path, "abcd")
    probs = predict_proba(load_classifier(tmp_path), table)
    assert (probs.argmax(axis=1) == label).all() and probs[:, 3].max() < 1e-5


@pytest.mark.filterwarnings("error::sklearn.exceptions.ConvergenceWarning")
@pytest.mark.parametrize(("max_iter", "expected"), [(1, [1]), (100, [])])
def test_iteration_limit_is_logged_instead_of_a_raw_warning(monkeypatch, max_iter, expected):
    logged = []
    monkeypatch.setattr(estimator_module, "_log_iteration_limit", logged.append)
    features = np.random.default_rng(0).normal(size=(40, 3))
    teacher = SklearnModel(estimator="LogisticRegression", params={"max_iter": max_iter})
    teacher.fit_estimator(features, (features[:, 0] > 0).astype(int), seed=0)
    assert logged == expected


@pytest.mark.parametrize(
    ("overrides", "key"),
    [
        ({"teacher.estimator": "os.system"}, "teacher.estimator"),
        ({"teacher": SVC()}, "teacher.estimator"),
        ({"teacher.params": {"max_depth": -1}}, "teacher.params"),
        ({"teacher.learning_rate": 0.1}, "teacher.learning_rate"),
        ({"student": KNeighborsClassifier()}, "student.estimator"),
        ({"student.model": "bow"}, "student.model"),
        ({"method": "lelp"}, "teacher.model"),
        ({"privacy": {"epsilon": 3.0, "mechanism": {"name": "dp-sgd"}}}, "privacy.mechanism"),
    ],
)
def test_unsuitable_settings_are_refused_when_planning(scenario, overrides, key):
    with raises(StructuredError, key=key):
        fedkd.plan(scenario, overrides)


@pytest.mark.parametrize(
    ("damage", "key"),
    [
        (lambda f: f.drop(columns=["age", "plan"]), "data.input_columns"),
        (lambda f: f.assign(age=[f"{n} to {n + 9}" for n in range(len(f))]), "data.schema"),
    ],
)
def test_client_file_with_other_columns_is_named(scenario, tmp_path, damage, key):
    files = [str(tmp_path / name) for name in ("a.parquet", "b.csv")]
    customers(99).to_parquet(files[0])
    damage(customers(99, 1)).to_csv(files[1])
    with raises(DataError, key=key, mentions=["b.csv", "age"]):
        fedkd.plan(scenario, {"data.source": files})


@pytest.mark.parametrize(
    ("row", "label", "features"),
    [
        ("PassengerId={n};Survived={y};Name=Mr A B C{n};Class=c{k};Fare={n}.{k}", 1, [3, 4]),
        ("row={n};region=r{k};body mass index={n}.{k};late={y}", 3, [1, 2]),
        ("kind=k{y};code=A{n};x={k};y={n}.{k}", 0, [2, 3]),
        ("a={k};hospital=h{k};b={n}.{k};target={y};target_name=t{y}", 3, [0, 2]),
        ("votes={k};price={n}.{k};opinion=it is very good {n};label={y}", 3, []),
    ],
)
def test_init_separates_features_from_labels_identifiers_and_text(row, label, features):
    cells = dict(item.split("=") for item in row.split(";"))
    columns = {a: [b.format(n=n, y=n % 2, k=n % 3) for n in range(40)] for a, b in cells.items()}
    roles, names = infer_column_roles(columns, ColumnRoles(None, None, None)), list(cells)
    assert (roles.label, list(roles.features)) == (names[label], [names[i] for i in features])


def test_distill_reads_a_dataframe_with_categories_and_missing_values():
    private, public = (customers(200, s).astype({"plan": "category"}) for s in (0, 1))
    teacher = HistGradientBoostingClassifier(max_iter=20).fit(private[FEATURES], private.label)
    assert accuracy(fedkd.distill(teacher, public[FEATURES], SHORT)) > 0.95


@pytest.mark.slow
@pytest.mark.parametrize(
    "overrides",
    [
        {"teacher": logistic_regression(C=100), "clients.evaluate_student": True},
        {
            "teacher.override": [{"clients": [0], **SHORT}],
            "algorithm.rounds": 2,
            "method.0.weights": "bias",
        },
    ],
)
def test_run_with_estimators(scenario, overrides):
    assert accuracy(fedkd.run(scenario, overrides).student) > 0.95


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Possibly spelled or coded")
def test_init_run_predict_audit_and_export(tmp_path):
    frame = customers(300).rename(columns={"label": "left"})
    frame.to_csv(tmp_path / "a.csv", index_label="customer_id")
    run_cli("init", "a.csv", "--clients", "2", cwd=tmp_path)
    teacher = logistic_regression(C=100)
    overrides = {"teacher": teacher, "student": SHORT, "run.output_dir": str(tmp_path)}
    overrides["data.transfer.max_samples"] = 1000
    run, new = fedkd.run(tmp_path / "a.toml", overrides), customers(20, 1).replace("prö", "unseen")
    new.iloc[:, ::-1].to_csv(file := tmp_path / "new.csv")
    lines = predict_arguments(run.folder, [str(file)])
    assert accuracy(run.student) > 0.95
    assert tuple(line.split()[0] for line in lines[:-1]) == tuple(run.student.predict(new))
    assert [finding["column"] for finding in lines[-1].details["findings"]] == ["plan"]
    audit_run(run.folder, max_samples=10, log=print)
    export_onnx(find_student_dir(run.folder, None), tmp_path / "a.onnx")
    probs = predict_onnx(tmp_path / "a.onnx", rows(new))
    np.testing.assert_allclose(probs, run.student.output_probabilities(new), atol=1e-5)


@pytest.mark.slow
def test_deployed_clients_match_columns_by_name(scenario, tmp_path):
    customers(200).to_csv(source := tmp_path / "public.csv")
    scenario["data"]["source"], scenario["run"] = str(source), {"backend": "remote"}
    (tmp_path / "table.toml").write_text(tomli_w.dumps(scenario))
    init_deployment(tmp_path, ["a", "b"], "localhost", 8443, tmp_path / "table.toml")
    job, data = submit(tmp_path), {"path": "data.csv", "input_type": "table"}
    for seed, name in enumerate(job.clients, 1):
        client, settings = tmp_path / "clients" / name, {"name": name, "server": "localhost:8443"}
        settings |= {"data": data, "teacher": scenario["teacher"]}
        (client / "client.toml").write_text(tomli_w.dumps(settings))
        customers(100, seed).drop(columns=["plan", "age"]).to_csv(client / "data.csv")
        with raises(DataError, key="data.input_columns", value="plan"):
            approve(client, job)
        customers(100, seed).iloc[:, ::-1].to_csv(client / "data.csv")
    assert accuracy(fedkd.load_student(run_job(tmp_path, job).student("cross-entropy"))) > 0.95


@pytest.mark.parametrize(("kind", "model"), [("table", "mlp"), ("image", "cnn"), ("pair", "bow")])
def test_default_model_follows_the_input_type(kind, model):
    data = {"source": "a.csv", "input_type": kind, "transfer": {"source": "public.csv"}}
    config = {"name": "a", "data": data, "clients": {"count": 2}, "method": [{"name": "knot"}]}
    scenario = parse_scenario(config | {"student": {"epochs": 2}})
    assert scenario.plan.teacher.model == model
    assert scenario.student.settings == {"model": model, "epochs": 2}
    assert parse_scenario(config | {"teacher": {"model": "sklearn"}}).teacher.model == "sklearn"


@pytest.mark.parametrize("delimiter", ",;\t")
def test_delimiter_of_an_unlabeled_table_is_detected(delimiter, tmp_path):
    customers(5)[FEATURES].to_csv(file := tmp_path / "public.csv", sep=delimiter, index=False)
    table = read_files([file], file.name, ColumnNames(input_type="table"))
    assert len(table.values) == len(FEATURES)


def test_huge_header_is_split_as_the_rows_are(tmp_path):
    names = [f"k__Bacteria|p__Firmicutes|s__{index:0>700}" for index in range(200)]
    (file := tmp_path / "taxa.csv").write_text(f"{','.join(names)}\n{','.join('1' * 200)}\n")
    previous = csv.field_size_limit(131_072)  # as in a new process
    try:
        assert list(read_files([file], file.name, ColumnNames(input_type="table")).columns) == names
    finally:
        csv.field_size_limit(previous)


@pytest.mark.slow
def test_clients_receive_the_student_of_an_unlabeled_table(scenario, tmp_path):
    customers(200)[FEATURES].to_csv(source := tmp_path / "public.csv", index=False)
    scenario["data"] = {"source": str(source), "input_type": "table", "labeled": False}
    scenario |= {"labels": {"keep": ["no", "yes"]}, "run": {"backend": "remote"}}
    (tmp_path / "table.toml").write_text(tomli_w.dumps(scenario))
    init_deployment(tmp_path, ["a", "b"], "localhost", 8443, tmp_path / "table.toml")
    for seed, client in enumerate(sorted((tmp_path / "clients").iterdir()), 1):
        customers(100, seed).to_csv(client / "data.csv")
        data = {"path": "data.csv", "input_type": "table"}
        configure(client, data=data, teacher=scenario["teacher"])
        set_policy(client, "allow = ['defaults', 'student_evaluation']")
    run_job(tmp_path, job := submit(tmp_path))
    assert accuracy(fedkd.load_student(client / "state" / job.id / "0/student")) > 0.9
    with raises(StructuredError, key="teacher.model", code="wrong_input_type"):
        submit(tmp_path, "privacy.epsilon=3", "teacher={model='bow'}")
