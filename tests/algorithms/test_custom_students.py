"""A custom algorithm trains the global student on the soft labels that its own steps produce."""

from html import unescape

import numpy as np
import pytest
from scipy.special import softmax

import fedkd
from fedkd._utils.plugins import load_plugins
from fedkd.algorithms import ALGORITHMS, ReceivedStudent
from fedkd.app.audit.run import audit_run
from fedkd.errors import DataError, ReleaseError, ScenarioError
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training.trainer import predict_logits
from fedkd.pipeline.fitting import fit_student
from fedkd.results.seed_result import read_result
from server.classifier_server import ClassificationServer
from tests.errors import raises
from tests.federation.toy import gaussian_epsilon, toy, with_student

pytestmark = pytest.mark.usefixtures("small_clusters")

PUBLIC = {"data.transfer.from": "transfer"}
BRIEF = {"student": {"model": "mlp", "hidden_sizes": [8], "max_steps": 20}}
TWO_CLIENTS = {"clients.count": 2}
SECURE = {"privacy.secure_aggregation": True, "clients.count": 3}
TEXTS = {"data.source": "generated:moods"}


@pytest.fixture
def teach(tmp_path, monkeypatch):
    """Return a function that runs ``lesson(students, ones)`` as the end of a server function."""
    scenario = with_student(tmp_path, "teach") | TWO_CLIENTS
    load_plugins(scenario["plugins"])

    def run(lesson, changes=()):
        def call(_, federation):
            shape = (len(federation.queries), federation.facts.num_classes)
            lesson(federation.students, np.ones(shape))

        monkeypatch.setattr(ALGORITHMS.find("teach"), "lesson", call)
        return fedkd.run(scenario, PUBLIC | dict(changes))

    return run


def logits_on_queries(result):
    (run,) = result.seeds
    return predict_logits(load_classifier(run.root / "student"), run.public_inputs("transfer"))


@pytest.mark.slow
def test_rows_are_normalized_and_rows_of_zeros_are_left_out(teach):
    def lesson(students, labels):
        labels[:, 0] = 9 * (labels.shape[1] - 1)
        labels[::2] = 0
        students.distill(labels)

    probs = softmax(logits_on_queries(teach(lesson)), axis=1)
    assert probs[:, 0].mean() == pytest.approx(0.9, abs=0.02)


@pytest.mark.slow
def test_each_student_continues_from_the_last(teach, monkeypatch):
    starts = []
    fitted = []

    def spy(method, targets, predictions, space, setup, **options):
        starts.append(setup.init_from)
        return fit_student(method, targets, predictions, space, setup, **options)

    def lesson(students, labels):
        fitted.extend(students.fit(index, labels).folder for index in (0, 3))
        students.distill(labels)

    monkeypatch.setattr("fedkd.pipeline.student.fit_student", spy)
    teach(lesson, BRIEF | {"method": ["cross-entropy", {"name": "kd", "temperature": 2}]})
    assert starts == [None, *fitted[:2], None, *fitted[2:]] and len(set(fitted)) == 4


@pytest.mark.slow
@pytest.mark.full_clusters
def test_student_learns_the_algorithms_labels_and_not_the_generators(tmp_path, monkeypatch):
    def accuracy(name):
        scenario = with_student(tmp_path / name, epochs=30)
        result = fedkd.run(scenario, {"data.source": "sklearn:digits", "data.max_samples": 400})
        return result.metrics["accuracy"]["sharpen"]

    assert accuracy("honest") > 0.6
    distill = ClassificationServer.distill
    monkeypatch.setattr(ClassificationServer, "distill", lambda s, p: distill(s, np.roll(p, 1, 1)))
    assert accuracy("shifted") < 0.2


@pytest.mark.slow
@pytest.mark.whole_run
def test_clients_receive_the_fitted_student(tmp_path, monkeypatch):
    seen = []
    logits = ReceivedStudent.logits
    monkeypatch.setattr(ReceivedStudent, "logits", lambda *a: seen.append(logits(*a)) or seen[-1])
    (run,) = fedkd.run(with_student(tmp_path, epochs=2), BRIEF).seeds
    fitted = np.load(run.at_round(1).round_dir / "outputs.npz")["transfer"]
    assert np.array(seen) == pytest.approx(np.array([fitted] * 4), abs=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lesson", "kind", "fields"),
    [
        (lambda s, ones: s.fit(1, ones), ScenarioError, {"code": "distill_once"}),
        (lambda s, ones: [s.distill(ones) for _ in "ab"], ScenarioError, {"code": "distill_once"}),
        (lambda s, ones: [s.fit(1, ones) for _ in "ab"], ReleaseError, {"key": "index"}),
        (lambda s, ones: s.distill(None), ReleaseError, {"code": "wrong_shape"}),
        (lambda s, ones: s.fit(1, ones.T), ReleaseError, {"code": "wrong_shape"}),
        (lambda s, ones: s.distill(ones.cumsum(0) - 2), ReleaseError, {"code": "invalid_values"}),
        (lambda s, ones: s.distill(0 * ones), ReleaseError, {"code": "invalid_values"}),
        (lambda s, ones: s.distill(np.nan * ones), ReleaseError, {"code": "invalid_values"}),
    ],
)
def test_mistakes_of_the_server_function_are_named(teach, lesson, kind, fields):
    with raises(kind, **fields):
        teach(lesson, BRIEF)


@pytest.mark.parametrize(
    ("changes", "key", "code"),
    [
        ({"algorithm.rounds": 2}, "algorithm.rounds", "unused_key"),
        ({"aggregation.robust": "median"}, "aggregation", "unused_key"),
        ({"method": [{"name": "kd", "weights": "norm"}]}, "method.0.weights", "unused_key"),
        ({"method": "lelp"}, "method.0.name", "conflict"),
        ({"method": "fedmd"}, "method.0.name", "conflict"),
        ({"method": "symmetric-kl"}, "method.0.name", "conflict"),
        ({"student": "sklearn"}, "student.model", "conflict"),
    ],
)
def test_check_refuses_what_cannot_apply(tmp_path, changes, key, code):
    with raises(ScenarioError, key=key, code=code):
        fedkd.plan(with_student(tmp_path), changes)


def test_student_has_the_default_method(tmp_path):
    plan = fedkd.plan(toy(tmp_path, "sharpen")).scenario.plan
    assert [method.name for method in plan.methods] == ["knot"]


@pytest.mark.slow
@pytest.mark.parametrize("changes", [PUBLIC | BRIEF, TEXTS, TEXTS | SECURE])
def test_student_costs_the_budget_that_statistics_and_steps_share(tmp_path, changes):
    changes = TWO_CLIENTS | changes | {"privacy.epsilon": 2, "method": ["cross-entropy", "knot"]}
    result = fedkd.run(with_student(tmp_path, "teach"), changes)
    entries = [e for e in result.seeds[0].records("ledger") if e["client"] == "client-0"]
    noises = [entry["event"]["noise"] for entry in entries if entry["event"]]
    assert 1.98 < gaussian_epsilon(noises) <= 2
    share = sum(n**-2 for n in noises[-3:]) / sum(n**-2 for n in noises)
    assert share == pytest.approx(1 if "data.transfer.from" in changes else 0.5, rel=0.01)
    assert list(result.metrics["epsilon"][:2]) == pytest.approx([2, 2], rel=0.01)
    assert len(read_result(result.seeds[0]).hashes["student"]) == 2
    assert result.arrays["x"].shape == (3, 2000)


@pytest.mark.slow
def test_result_has_both_kinds_of_model_and_says_what_the_student_learned_from(tmp_path):
    data = {"source": "generated:moods", "domain_column": "domain", "max_samples": 200}
    changes = {f"data.{key}": value for key, value in data.items()}
    changes |= {"clients.partition.by": "domain", "run.baselines": True}
    result = fedkd.run(with_student(tmp_path, epochs=2), changes)
    (run,) = result.seeds
    assert len(result.student.predict(["so glad"])) == 1
    assert len(result.client_models) == len(result.sites) == 4
    kept = result.client_metrics
    assert dict(result.sites["personalized"]) == pytest.approx(dict(kept["own_accuracy"]))
    assert result.metrics["accuracy"]["client-models"] == pytest.approx(kept["accuracy"].mean())
    assert not [name for name in result.metrics.index if "teacher" in name]
    pages = [file.read_text("utf-8") for file in (result.report, run.root / "student/README.md")]
    for text in (*pages, str(result), str(fedkd.plan(with_student(tmp_path), changes))):
        assert "the soft labels of 'sharpen'" in " ".join(unescape(text).split())
    with raises(DataError, code="no_attack"):
        audit_run(run.root)


@pytest.mark.slow
def test_weighting_for_another_algorithm_leaves_the_student_unchanged(teach):
    def lesson(students, ones):
        students.distill(np.random.default_rng(0).gamma(ones.cumsum(axis=1)))

    comparison = {
        "algorithm": [{"name": "teach"}, {"name": "one-shot"}],
        "method": [{"name": "cross-entropy", "weights": "bias", "normalize_weights": False}],
        "aggregation.prior_strength": 1.0,
        "teacher.max_steps": 5,
    }
    alone = teach(lesson, BRIEF)
    compared = teach(lesson, BRIEF | comparison)
    assert logits_on_queries(compared) == pytest.approx(logits_on_queries(alone), abs=1e-5)
    (other,) = compared.experiment("one-shot").seeds
    assert "bias" in {entry["kind"] for entry in other.records("ledger")}
