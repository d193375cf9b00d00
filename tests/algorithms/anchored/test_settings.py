"""The step size and the temperature of anchored rounds, in the built-in and the short version."""

import ast
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
from scipy.optimize import minimize_scalar
from scipy.special import expit, log_expit

import fedkd
from fedkd._utils.plugins import load_plugins
from fedkd.algorithms import Facts, softmax
from fedkd.algorithms.anchored import TEACHING, AnchoredRounds
from fedkd.app.run.task_type import make_plan
from fedkd.data.samples import Samples
from fedkd.data.types import to_inputs
from fedkd.errors import ScenarioError
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training.anchored_teacher import AnchoredTask
from fedkd.models.training.trainer import predict_logits
from server.round_aggregate import RoundAggregate
from tests.algorithms.anchored.skewed_federation import DATA, skewed, step_dir
from tests.end_to_end.small import run
from tests.memory_federation import MemoryClient, MemoryFederation, as_sent

SHORT = Path(fedkd.__file__).parents[1] / "examples" / "short_anchored.py"
PUBLIC = DATA | {"transfer": {"from": "train", "max_samples": 300, "num_augmented": 0}}
FIRST = np.tile([0.8, 0.2], (20, 1))


@pytest.mark.parametrize(("step_size", "temperature"), [(0.5, 2), (1, 2), (0.5, 4), (0.1, 1)])
def test_server_moves_the_softened_student_by_the_step_size(tmp_path, step_size, temperature):
    def teach(_, student):
        return {"probs": as_sent(softmax(student.logits, temperature)) + np.array([-0.1, 0.1])}

    clients = {name: MemoryClient(100, probs=FIRST, replies={TEACHING: teach}) for name in "ab"}
    algorithm = AnchoredRounds(rounds=2, step_size=step_size, temperature=temperature)
    federation = MemoryFederation(algorithm, clients, Facts(2, 20, skips_validation=True), tmp_path)
    federation.run()
    moved = 1 / (1 + 0.25 ** (1 / temperature)) - step_size * 0.2
    odds = (moved / (1 - moved)) ** temperature
    final = federation.students.result.soft_labels
    np.testing.assert_allclose(final[:, 0], odds / (1 + odds), atol=1e-4)


@pytest.mark.parametrize("temperature", [1, 4])
@pytest.mark.parametrize(("size", "weight"), [(40, 40 / 120), (200, 3 * 0.5)])
def test_teacher_minimizes_the_objective_at_the_temperature(temperature, size, weight):
    """All samples are alike, so the teacher has one free logit. The student's is 2."""

    def objective(logit):
        anchor = expit(np.array([2, -2]) / temperature)
        on_queries = -anchor @ log_expit(np.array([logit, -logit]) / temperature)
        return temperature**2 * on_queries - weight * log_expit(-logit)

    samples = to_inputs(np.ones((size, 1)))
    task = AnchoredTask(samples, Samples.of(samples, np.ones(size, np.int64)), 0.5, 0, temperature)
    probs = task.teach_correction(
        np.tile([2.0, 0], (2 * size, 1)), MLP(hidden_sizes=(), learning_rate=0.1)
    )
    np.testing.assert_allclose(
        probs[:, 0], expit(minimize_scalar(objective).x / temperature), atol=0.003
    )


def one_round(folder, name, **settings):
    """Run one anchored round of two clients, and return its directory and its targets."""
    load_plugins([SHORT])
    algorithm = {"name": name, "rounds": 1 if name == "short-anchored" else 2, **settings}
    privacy = {"allow": ["predictions", "unvalidated_rounds", "short-anchored.correct"]}
    if name is None:
        privacy["allow"].pop()
    tables = {"data": PUBLIC, "clients": {"count": 2}, "algorithm": algorithm, "privacy": privacy}
    with patch.object(
        RoundAggregate, "refit", autospec=True, side_effect=RoundAggregate.refit
    ) as spy:
        directory = run(skewed(folder, **tables))
    if name == "short-anchored":
        return directory, np.load(directory.soft_labels)
    teachers, _, targets, *_ = spy.call_args.args
    return directory, teachers.method.ensemble(targets, teachers.space)


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
@pytest.mark.parametrize(("name", "step"), [(None, TEACHING), ("short-anchored", "correct")])
def test_both_sides_use_the_temperature(tmp_path, monkeypatch, name, step):
    """Teachers that learn nothing leave the student alone, unless the sides disagree."""
    monkeypatch.setattr(AnchoredTask, "_fit", lambda *arguments, **options: None)
    cool, warm = (one_round(tmp_path, name, temperature=value) for value in (1, 4))
    sharp, soft = (
        np.load(step_dir(folder, 1, step) / "predictions/client-0/probs.npy").astype(float)
        for folder, _ in (cool, warm)
    )
    np.testing.assert_allclose(soft**4 / (soft**4).sum(axis=1, keepdims=True), sharp, atol=0.005)
    for _, targets in (cool, warm):
        np.testing.assert_allclose(targets, sharp, atol=0.01)


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
def test_short_version_has_the_targets_of_the_built_in_one(tmp_path, monkeypatch):
    """The two seed their students differently, so the teachers are scripted."""

    def teach(task, student, settings):
        anchor = softmax(predict_logits(student, task.queries), task.temperature)
        anchors.append(anchor)
        return (1 - task.share / 2) * anchor + task.share / 2 * np.array([1, 0])

    monkeypatch.setattr(AnchoredTask, "teach_from_student", teach)
    for name in (None, "short-anchored"):
        anchors = []
        _, targets = one_round(tmp_path, name, step_size=0.8, temperature=3)
        expected = (0.6 * anchors[0] + 0.4 * np.array([1, 0])) ** 3
        expected /= expected.sum(axis=1, keepdims=True)
        np.testing.assert_allclose(targets, expected, atol=0.005)


def test_short_version_imports_only_documented_names():
    imports = [n for n in ast.walk(ast.parse(SHORT.read_text())) if isinstance(n, ast.ImportFrom)]
    (own,) = (node for node in imports if node.module.startswith("fedkd"))
    assert own.module == "fedkd.algorithms"
    assert {alias.name for alias in own.names} <= set(fedkd.algorithms.__all__)


@pytest.mark.parametrize("name", [None, "anchored"])
@pytest.mark.parametrize(
    ("key", "value"),
    [*(("temperature", v) for v in (0.5, 9, np.nan)), *(("step_size", v) for v in (0, 3, np.inf))],
)
def test_values_out_of_range_are_refused(tmp_path, name, key, value):
    with pytest.raises(ScenarioError) as caught:
        _ = skewed(tmp_path, algorithm={"name": name, key: value}).plan
    assert caught.value.key.endswith(key)
    assert getattr(skewed(tmp_path, algorithm={"name": name, key: 1}).plan.algorithm, key) == 1


@pytest.mark.slow
@pytest.mark.usefixtures("small_clusters")
@pytest.mark.parametrize("key", ["step_size", "temperature"])
@pytest.mark.parametrize("table", [{"rounds": 1}, {"name": "consensus"}, {"name": "one-shot"}])
def test_settings_are_refused_without_anchored_teachers(tmp_path, key, table):
    with pytest.raises(ScenarioError) as caught:
        make_plan(skewed(tmp_path, algorithm=table | {key: 1}))
    assert caught.value.key.endswith(key) and caught.value.code == "unused_key"
    make_plan(skewed(tmp_path, algorithm=table))
