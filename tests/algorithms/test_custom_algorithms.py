"""A one-file algorithm without a student runs in a simulation, or is refused before any work."""

import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import fedkd
from fedkd._utils.files import read_arrays
from fedkd.algorithms import Algorithm, ClippedSums, Facts, Input, Predictions, Step, Sums
from fedkd.errors import ModelError, PolicyError, QuorumError, ReleaseError, ScenarioError
from fedkd.federation.privacy.config import RESERVED_NAMES
from fedkd.federation.releases import STATISTICS
from fedkd.federation.schedule import _RUNTIME_NAMES
from tests.announcements import announced_steps
from tests.errors import codes, events, raises, run_cli
from tests.federation.toy import EXAMPLES, ONE, Add, gaussian_epsilon, toy, write_my_fd
from tests.manual import page_text

pytestmark = pytest.mark.usefixtures("small_clusters")

SECURE = {"privacy.secure_aggregation": True}
STEP = Step("add", 1, print, Sums(ONE, max_norm=1), reveals="a sum")


def kinds(result):
    return {entry["kind"] for entry in result.seeds[0].records("ledger")}


@pytest.mark.whole_run
def test_state_and_inputs_add_up_and_nothing_else_is_released(tmp_path):
    result = fedkd.run(toy(tmp_path))
    assert result.arrays["totals"].tolist() == [4 * 1, 4 * (1 + 2)]
    assert result.arrays["once"].tolist() == [5, 5]
    assert kinds(result) == {"describe", "send", "add"}
    assert not result.client_models
    plan = fedkd.plan(toy(tmp_path))
    sent = sum(e["wire_bytes"] for e in result.seeds[0].records("ledger") if e["kind"] == "add")
    assert sum(client.sent_bytes for client in plan.clients) == pytest.approx(sent, rel=0.1)
    assert plan.num_transfer == 0
    assert "a toy sum" in str(plan)


@pytest.mark.slow
def test_gather_returns_each_clients_release(tmp_path):
    arrays = fedkd.run(toy(tmp_path, individual=True)).arrays
    assert arrays == {f"client-{index}": 3 for index in range(4)}


@pytest.mark.slow
def test_dropout_stops_a_required_step_unless_the_quorum_allows_it(tmp_path):
    faults = {
        "rate": 0.999,
        "kinds": ["drop"],
        "stages": ["train", "predict"],
        "clients": ["client-1"],
    }
    with raises(QuorumError, key="clients.quorum", value=3):
        fedkd.run(toy(tmp_path), {"faults": faults})
    for privacy in ({}, SECURE):
        result = fedkd.run(toy(tmp_path), {"faults": faults, "clients.quorum": 3} | privacy)
        assert result.arrays["totals"].tolist() == [3, 9]
        assert "missing_replies" in codes(result.warnings)


@pytest.mark.whole_run
def test_author_sees_a_steps_exception_and_can_resume(tmp_path, monkeypatch):
    monkeypatch.setenv("TOY_FAILS", "1")
    with raises(QuorumError, mentions=["ZeroDivisionError", "secret-cell", "toy.py:"]):
        fedkd.run(toy(tmp_path), {"run.code_version": "1"})
    survived = fedkd.run(toy(tmp_path, required=False))
    assert any("secret-cell" in warning for warning in survived.warnings)
    assert "secret-cell" not in survived.report.read_text()
    assert "Traceback" in (survived.seeds[0].client(0) / "errors.log").read_text()
    monkeypatch.delenv("TOY_FAILS")
    resumed = fedkd.run(toy(tmp_path), {"run.code_version": "1"})
    assert resumed.arrays["totals"].tolist() == [4, 12]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "error", "fields"),
    [
        ("shape", QuorumError, {"mentions": "(2,)"}),
        ("norm", QuorumError, {"mentions": "max_norm"}),
        ("nan", QuorumError, {"mentions": "nan"}),
        ("unsent", ReleaseError, {"code": "missing_input"}),
        ("resent", ReleaseError, {"code": "second_input"}),
        ("gather", ReleaseError, {"key": "individual"}),
        ("result", ScenarioError, {"code": "invalid_result"}),
    ],
)
def test_mistakes_in_an_algorithm_are_named(tmp_path, mistake, error, fields):
    with raises(error, **fields):
        fedkd.run(toy(tmp_path, mistake=mistake))


@pytest.mark.parametrize(
    "steps",
    [
        [],
        [STEP, STEP],
        [STEP, replace(STEP, round=2, individual=True)],
        [replace(STEP, name="../add")],
        [replace(STEP, name="class_sums")],
        [replace(STEP, round=-1)],
        [replace(STEP, reveals="")],
        [replace(STEP, inputs={"a": Input("student", 1)})],
        [replace(STEP, inputs={"a": Input("a", 1, {"x": (0, 3)})})],
        [replace(STEP, inputs={"a": Input("a", 1, ONE), "b": Input("a", 1, {"x": (2,)})})],
        [replace(STEP, release=Predictions(range(5)))],
        [replace(STEP, release=Predictions(5))],
        [replace(STEP, release=Predictions([0, 1]))],
        [replace(STEP, release=ClippedSums(ONE, max_norm=1), keeps_state=True)],
    ],
)
def test_invalid_schedules_are_refused(steps):
    class Invalid(Algorithm):
        def schedule(self, facts):
            return steps

        def run(self, federation):
            return {}

    with raises(ScenarioError, code="invalid_schedule"):
        Invalid(name="invalid").checked_schedule(Facts(3, 0))


@pytest.mark.parametrize(
    ("key", "value", "code"),
    [
        ("method", "kd", "unused_key"),
        ("student", "mlp", "unused_key"),
        ("algorithm.rounds", 2, "unused_key"),
        ("aggregation", {"robust": "median"}, "unused_key"),
        ("data.transfer", {"max_samples": 60}, "unused_key"),
        ("teacher.epochs", 3, "unused_key"),
        ("algorithm.name", "absent", "unknown_name"),
        ("algorithm.typo", 1, "unknown_key"),
    ],
)
def test_settings_without_effect_are_refused(tmp_path, key, value, code):
    with raises(ScenarioError, key=key, code=code):
        fedkd.plan(toy(tmp_path), {key: value})


@pytest.mark.slow
@pytest.mark.parametrize("command", [fedkd.plan, fedkd.run])
@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"privacy.epsilon": 1}, "privacy.mechanism"),
        ({"privacy.epsilon": 1, "algorithm.required": False}, "privacy.mechanism"),
        ({"privacy.epsilon": 1, "privacy.mechanism.name": "pate"}, "privacy.mechanism"),
        (SECURE | {"algorithm.individual": True}, "privacy.secure_aggregation"),
        (SECURE | {"algorithm.mistake": "overflow"}, "privacy.secure_aggregation"),
        ({"privacy.allow": ["defaults", "-add.add"]}, "privacy.allow.add.add"),
        ({"privacy.allow": ["predictions"]}, "privacy.allow.add.add"),
        ({"privacy.max_queries": 1}, "privacy.max_queries"),
        ({"algorithm.name": "fd", "teacher.model": "sklearn"}, "teacher.model"),
    ],
)
def test_declined_steps_are_refused_before_any_work(tmp_path, command, changes, key):
    with raises(PolicyError, key=key):
        command(toy(tmp_path), changes)
    assert not list(tmp_path.rglob("ledger.jsonl"))


@pytest.mark.parametrize("privacy", [{}, SECURE])
@pytest.mark.whole_run
def test_steps_share_the_budget_and_have_the_noise_that_they_are_charged_for(tmp_path, privacy):
    result = fedkd.run(toy(tmp_path, "count"), {"privacy.epsilon": 2} | privacy)
    charged = [e for e in result.seeds[0].records("ledger") if e["event"]]
    assert [entry["kind"] for entry in charged] == ["count"] * 12
    (noise,) = {entry["event"]["noise"] for entry in charged}
    assert 1.98 < gaussian_epsilon([noise] * 3) <= 2
    assert result.metrics["epsilon"]["count"] == pytest.approx(2, rel=0.01)
    stddev = 2 * noise * (4 / charged[0]["parameters"].get("num_honest", 1)) ** 0.5
    values = result.arrays["x"][:, 1:]
    assert values.std() == pytest.approx(stddev, rel=0.04)
    assert result.arrays["stddev"] == pytest.approx(stddev, rel=0.01)
    assert np.corrcoef(values) == pytest.approx(np.eye(3), abs=0.1)


@pytest.mark.whole_run
def test_each_record_is_clipped_to_the_bound(tmp_path):
    assert fedkd.run(toy(tmp_path, "count")).arrays["x"][:, 0].tolist() == [2 * 80] * 3


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [{}, SECURE])
@pytest.mark.parametrize("origin", ["synthetic", "transfer"])
def test_algorithm_that_needs_queries_gets_the_transfer_set(tmp_path, origin, privacy):
    changes = {"data.transfer": {"from": origin, "max_samples": 60}} | privacy
    assert fedkd.plan(toy(tmp_path, "codistill-once"), changes).num_transfer == 60
    result = fedkd.run(toy(tmp_path, "codistill-once"), changes)
    assert result.arrays["probs"].sum(axis=1) == pytest.approx([4, 0] * 30, abs=0.01)
    assert result.arrays["learners"] == 4
    assert ("table_statistics" in kinds(result)) == (origin == "synthetic")


@pytest.fixture(scope="module")
def fd_run(tmp_path_factory):
    data = {"data": {"source": "generated:moods", "max_samples": 400}}
    return fedkd.run(toy(tmp_path_factory.mktemp("fd"), "fd", rounds=2), data)


@pytest.mark.whole_run
def test_scores_are_those_of_the_saved_models(fd_run):
    (run,) = fd_run.seeds
    truth = read_arrays(run.test_labels)
    labels = np.array(run.read_manifest().class_names)[truth["test"]]
    texts = list(run.public_inputs("test"))
    hits = [model.predict(texts) == labels for model in fd_run.client_models.values()]
    own = [row[truth["client"] == index].mean() for index, row in enumerate(hits)]
    expected = {"own_accuracy": np.mean(own), "accuracy": np.mean(hits), "epsilon": np.inf}
    assert dict(fd_run.metrics.loc["clients/fd"]) == pytest.approx(expected)
    assert np.isnan(fd_run.metrics["accuracy"]["fd"]), "it has no student"
    assert np.mean(hits) > np.bincount(truth["test"]).max() / len(labels)
    assert f"{fd_run.table.client_own_accuracy.iloc[-1]:.3f}" in str(fd_run)
    for command in ("report", "ledger"):
        run_cli(command, fd_run.folder)
    run_cli("predict", run.client(0) / "model", "so happy")


@pytest.mark.parametrize(
    "line",
    ["predict text", "export --onnx", "audit", "personalize", "calibrate a.csv"],
)
@pytest.mark.whole_run
def test_commands_that_need_a_student_are_refused(fd_run, line):
    command, *arguments = line.split()
    with raises(ModelError, code="no_student"):
        run_cli(command, fd_run.folder, *arguments)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.full_clusters
def test_tutorial_runs_and_shows_the_shipped_examples(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_my_fd(tmp_path)
    page = page_text("extending")
    fence = re.compile(r'^```(\w*)(?: title="([^"]+)")?\n(.*?)^```', re.S | re.M)
    for language, title, text in fence.findall(page):
        if title:
            Path(title).write_text(text, encoding="utf-8")
            assert language == "toml" or (EXAMPLES / title).read_text("utf-8").endswith(text)
        elif language == "python":
            exec(text, {})
        for line in () if language else text.splitlines():
            run_cli(*line.split()[1:])
    for name in ("confident", "short_anchored", "class_shares"):
        run_cli("run", EXAMPLES / f"{name}.toml")
    (arrays,) = Path("runs").glob("*shares/*/0/arrays.npz")
    assert np.load(arrays)["shares"].sum() == pytest.approx(1)


@pytest.mark.parametrize("name", ["add", "codistill-once"])
def test_plan_describes_only_what_the_algorithm_sends(tmp_path, name):
    plan = fedkd.plan(toy(tmp_path, name))
    assert ("add" in announced_steps(plan)) == (name == "add")
    assert not {"train", "predict_transfer"} & announced_steps(plan).keys()
    assert not re.search("knot|metrics", str(plan.data + plan.releases), re.IGNORECASE)


@pytest.mark.whole_run
def test_run_names_the_clients_that_decline_a_step(tmp_path):
    changes = {"privacy.override": [{"clients": [1], "allow": []}], "clients.quorum": 3}
    result = fedkd.run(toy(tmp_path), changes)
    assert result.arrays["totals"].tolist() == [3, 9]
    assert events(result.seeds[0], code="step_declined", kind="add", clients=["client-1"])


@pytest.mark.parametrize("name", ["optimizer", "_optimizer"])
def test_algorithm_refuses_state_that_simulated_clients_would_share(name):
    with raises(ScenarioError, key=f"self.{name}", code="stateful_algorithm"):
        setattr(Add(), name, 1)


def test_plan_names_an_experiment_without_a_student(tmp_path):
    algorithms = [{"name": "add"}, {"name": "add", "display_name": "second-sum"}]
    assert "second-sum" in str(fedkd.plan(toy(tmp_path), {"algorithm": algorithms}))


@pytest.mark.parametrize(
    ("attribute", "value"),
    [("has_student", True), ("student_source", "teacher")],
)
def test_class_attribute_that_would_be_ignored_is_refused(attribute, value):
    with raises(ScenarioError, key=attribute):
        type("Old", (Add,), {"__module__": __name__, attribute: value})
    assert type("New", (Add,), {"__module__": __name__, "student_source": "teachers"}).has_student


def test_reference_lists_the_reserved_names():
    page = page_text("extending")
    table = page.partition("| For | Reserved names |")[2].partition("\n\n")[0]
    reserved = {*_RUNTIME_NAMES, *RESERVED_NAMES, *STATISTICS.built_in()}
    assert set(re.findall("`(.*?)`", table)) == reserved
