"""Personalization from Python, in simulations and in a deployed client's directory."""

from pathlib import Path

import numpy as np
import pytest
from sklearn.metrics import brier_score_loss, mean_absolute_error
from typer.testing import CliRunner

import fedkd
from fedkd._utils.file_hashes import hash_directory
from fedkd._utils.files import read_json
from fedkd.app.cli.app import app
from fedkd.app.deploy.students.personalize import find_client, personalize_client
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.samples import Samples
from fedkd.data.split.federated_data import split_federation
from fedkd.errors import ArgumentError, DataError, FedkdWarning
from fedkd.models.personalization.own_model import blend_with_own_model
from fedkd.results.seed_result import read_result
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import deploy_reviews
from tests.errors import raises
from tests.patients import patients, stays

MLP = {"model": "mlp", "hidden_sizes": [], "max_steps": 25, "learning_rate": 0.1}
RNG = np.random.default_rng(0)
Y = np.arange(60) % 2
INPUTS = {
    "text": [["good", "bad"][label] + " film" for label in Y],
    "table": np.column_stack([Y, RNG.random(60)]),
    "image": (200 * Y[:, None, None, None] + RNG.integers(0, 50, (60, 8, 8, 3))).astype(np.uint8),
}


@pytest.fixture(scope="module")
def contrarian():
    """A text student that is wrong about every sample of the site."""
    return fedkd.distill([np.eye(2)[1 - Y]], INPUTS["text"], class_names=[7, 3])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["text", "table", "image"])
def test_personalized_student_learns_the_site_and_survives_saving(kind, tmp_path):
    inputs = INPUTS[kind]
    model = {"text": {"model": "bow"}, "table": MLP, "image": {"model": "cnn", "max_steps": 30}}
    student = fedkd.distill([np.eye(2)[1 - Y]], inputs, model[kind], class_names=[7, 3])
    labels = np.array([7, 3])[Y]
    local = fedkd.personalize(student, inputs, labels, model[kind])
    assert student.score(inputs, labels) < 0.1 and local.score(inputs, labels) > 0.9
    local.save(tmp_path / "local")
    loaded = fedkd.load_student(tmp_path / "local")
    assert loaded.classes_.tolist() == [3, 7]
    np.testing.assert_allclose(loaded.predict_proba(inputs), local.predict_proba(inputs), atol=1e-5)


def test_too_few_samples_return_the_global_student_with_a_warning(contrarian):
    texts = INPUTS["text"][:10]
    with pytest.warns(FedkdWarning) as caught:
        local = fedkd.personalize(contrarian, texts, [7] * 10)
    assert caught[-1].message.args[0].code == "not_personalized"
    np.testing.assert_allclose(local.predict_proba(texts), contrarian(texts), atol=1e-6)


@pytest.mark.parametrize(("kind", "model", "weight"), [("text", "bow", 0.25), ("table", MLP, 0)])
def test_own_model_has_a_minimum_weight_only_beside_a_bag_of_words(kind, model, weight):
    student = fedkd.distill([np.eye(2)[Y]], INPUTS[kind], model)
    site = Samples.of(student.spec.read(INPUTS[kind], "inputs"), Y)
    wrong = 0.1 + 0.8 * np.eye(2)[1 - Y]
    assert blend_with_own_model(student.model, site, wrong).weight == weight


@pytest.mark.parametrize(("labels", "value"), [([7, 4], ["4"]), ([7], 1)])
def test_invalid_labels_are_refused(contrarian, labels, value):
    with raises(ArgumentError, key="y", value=value):
        fedkd.personalize(contrarian, ["a", "b"], labels)


def write_sites(folder: Path) -> list[str]:
    """Write two ordinary sites, one where most patients are ill, and one where nobody is."""
    frames = {"north": patients(300, 0), "south": patients(300, 1), "acute": patients(300, 2)}
    frames["acute"].loc[frames["acute"].age > 35, "outcome"] = "ill"
    frames["spa"] = patients(20, 3).assign(outcome="well")
    for name, frame in frames.items():
        frame.to_csv(folder / f"{name}.csv", index=False)
    return [str(folder / f"{name}.csv") for name in frames]


@pytest.mark.slow
def test_simulation_leads_with_sites_and_the_command_reproduces_them(tmp_path):
    data = {"source": write_sites(tmp_path), "input_type": "table", "label_column": "outcome"}
    values = {
        "name": "sites",
        "seeds": [0],
        "data": data | {"transfer": {"from": "train", "max_samples": 100, "num_augmented": 0}},
        "teacher": MLP,
        "student": MLP,
        "method": [{"name": "cross-entropy"}],
        "run": {"output_dir": str(tmp_path / "runs")},
    }
    results = run_scenario(parse_scenario(values))
    (folder,) = results.seeds
    result = read_result(folder)
    sites = result.sites["clients"]
    assert (sites["spa"]["limitation"], sites["spa"]["weight"]) == ("one class", None)
    acute = {model: scores["brier"] for model, scores in sites["acute"]["scores"].items()}
    central = result.methods["cross-entropy"]["clients"]["acute"]["brier"]
    assert acute["personalized"] < acute["student"] == pytest.approx(central, abs=1e-6)
    page = results.report.read_text("utf-8")
    assert page.index('class="forest"') < page.index('class="facts"')
    assert read_json(results.folder / "summary.json")["sites"]["spa"]["verdict"] == "not estimable"

    target = tmp_path / "acute"
    arguments = ["personalize", str(results.folder), str(target), "--client", "acute"]
    assert CliRunner().invoke(app, arguments, catch_exceptions=False).exit_code == 0
    test = Samples.read(folder.client(list(result.clients).index("acute")) / "test.jsonl")
    risks = fedkd.load_student(target).output_probabilities(test.inputs)[:, 1]
    assert brier_score_loss(test.label, risks) == pytest.approx(acute["personalized"], abs=1e-5)
    with raises(DataError, key="--client", value="nobody"):
        find_client(results.folder, "nobody", None)
    with raises(DataError, key="TARGET"):
        personalize_client(find_client(results.folder, "acute", None), tmp_path)


@pytest.mark.slow
def test_deployed_client_without_a_teacher_personalizes_and_releases_nothing(tmp_path):
    root = tmp_path / "site"
    client = deploy_reviews(
        root, "allow = ['defaults', 'student_evaluation', 'exact_statistics']", ["a", "b"]
    )
    with raises(DataError, code="no_student"):
        find_client(client, None, None)
    run_job(root, submit(root, "privacy.statistics=[{name='class_sums'}]", "student.epochs=10"))
    assert not any(client.rglob("teacher"))
    before = hash_directory(client, "state")
    model, comparison = personalize_client(find_client(client, None, None), tmp_path / "local")
    assert model.blend.temperature is not None, "no validation has checked this student"
    (site,) = comparison["clients"].values()
    assert set(site["scores"]) == {"own", "student", "personalized"}
    assert site["scores"]["personalized"]["accuracy"] > 0.7
    assert hash_directory(client, "state") == before
    output = CliRunner().invoke(app, ["predict", str(tmp_path / "local"), "a good film"])
    assert output.exit_code == 0


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_regression_is_compared_with_the_mean_and_with_each_sites_own_error(tmp_path):
    files = [str(tmp_path / f"{name}.csv") for name in ("north", "south")]
    for seed, file in enumerate(files):
        stays(150, seed).to_csv(file, index=False)
    data = {"source": files, "input_type": "table", "label_column": "target"}
    values = {
        "name": "stays",
        "seeds": [0],
        "data": data | {"transfer": {"from": "train", "max_samples": 60, "num_augmented": 0}},
        "labels": {"bins": [-2, 4, 7, 13]},
        "teacher": MLP,
        "student": MLP,
        "method": [{"name": "cross-entropy"}],
        "run": {"output_dir": str(tmp_path / "runs")},
    }
    scenario = parse_scenario(values)
    results = run_scenario(scenario)
    result = read_result(results.seeds[0])
    clients = split_federation(scenario.data, scenario.labels, scenario.clients, 0).clients
    mean = np.concatenate([client.train.target for client in clients]).mean()
    test = np.concatenate([client.test.target for client in clients])
    expected = mean_absolute_error(test, np.full_like(test, mean))
    assert results.metrics.mae["predict-mean"] == pytest.approx(expected)
    south = result.sites["clients"]["south"]["scores"]
    central = result.methods["cross-entropy"]["clients"]["south"]["mae"]
    assert south["student"]["mae"] == pytest.approx(central, abs=1e-4)
    personalize_client(find_client(results.folder, "south", None), tmp_path / "local")
    predicted = fedkd.load_student(tmp_path / "local").predict_expected(clients[1].test.inputs)
    expected = mean_absolute_error(clients[1].test.target, predicted)
    assert south["personalized"]["mae"] == pytest.approx(expected, abs=1e-4)
