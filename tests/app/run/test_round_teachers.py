"""``RunResults.teachers`` reproduces the targets that students got, and rows say what they are."""

import cProfile
import re
import shutil
import tomllib
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import scipy
import torch

import fedkd
from fedkd.aggregation import anchored_targets
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.app.binding.python_inputs import merge_settings
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.errors import ArgumentError
from fedkd.methods.knot import KNOT
from fedkd.pipeline import student
from tests.algorithms.copies import PUBLIC, settings, write_copy

DOCS = Path(__file__).parents[3] / "docs"
GUIDE = (DOCS / "methods/anchored.md").read_text("utf-8").split("## Inspecting")[1]
WEIGHTED_MEAN, ANCHORED_TARGETS = re.findall(r"^```py\n(.*?)^```", GUIDE, re.S | re.M)[:2]
ONE_SHOT = {"algorithm.name": "one-shot"}
MASKED = {"privacy.secure_aggregation": True}

pytestmark = pytest.mark.usefixtures("small_clusters")


@pytest.fixture
def targets(monkeypatch) -> list:
    """The method and the targets of every student that is trained, in order."""
    monkeypatch.setenv("FEDKD_CACHE", "off")
    seen = []
    fit_student = student.fit_student

    def spy(method, targets, *arguments, **options):
        seen.append((method, targets))
        return fit_student(method, targets, *arguments, **options)

    monkeypatch.setattr(student, "fit_student", spy)
    return seen


def configure(folder: Path, changes: dict) -> dict:
    return merge_settings(settings(folder), PUBLIC | {"name": "any"} | changes)


def documented_targets(teachers: fedkd.RoundTeachers) -> np.ndarray:
    """Run the method page's recipe for this kind of round."""
    code = ANCHORED_TARGETS if teachers.anchored else WEIGHTED_MEAN
    names = {"np": np, "scipy": scipy, "teachers": teachers}
    exec(code.split("\n", 1)[1], names)
    return names["targets"]


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, MASKED], ids=["plain", "masked"])
def test_one_round_gives_each_methods_targets(tmp_path, targets, changes):
    methods = [{"name": "cross-entropy", "weights": "uniform"}]
    if not changes:
        corrected = {"instance_weights": "none", "prior_strength": 1.0}
        methods.append({"name": "cross-entropy", "weights": "bias", "aggregation": corrected})
    values = configure(tmp_path, ONE_SHOT | {"method": methods} | changes)
    result = fedkd.run(values, progress=False)

    assert len(targets) == len(methods)
    for method, actual in targets:
        teachers = result.teachers(name=method.key)
        np.testing.assert_allclose(documented_targets(teachers), actual.probs, atol=1e-6)
    first = result.teachers()
    assert "open-set" in result.aggregation.targets["cross-entropy/uniform"]
    assert first.names == (("sum",) if changes else ("client-0", "client-1", "client-2"))
    assert changes or first.weights.std(axis=0).min() > 0.05  # They are not uniform.
    assert ("secure sum" in first.rule) == bool(changes)


LIMITS = {"clients.count": 4, "release.encoding": "uint8"}
BOUNDED = {"algorithm.bounded": True, "method": [{"name": "kd", "weights": "norm"}]}
BOUNDED |= {"data.transfer": {"max_samples": 80}}
DECLINES = {"privacy.override": [{"clients": [0], "allow": ["defaults", "-anchored_rounds"]}]}


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [LIMITS, MASKED, BOUNDED | DECLINES, DECLINES],
    ids=["limits", "masked", "bounded", "server"],
)
def test_anchored_rounds_give_their_targets(tmp_path, monkeypatch, targets, changes):
    values = configure(tmp_path, {"algorithm.rounds": 3} | changes)
    if changes is LIMITS:  # Tighten the limits, so that they bind on any CPU.
        max_gains = anchored_targets.GainLimit.max_gains.fget
        tighter = property(lambda limit: max_gains(limit) / 10)
        monkeypatch.setattr(anchored_targets.GainLimit, "max_gains", tighter)
        monkeypatch.setattr(anchored_targets, "CLIP_FACTOR", 0.9)
        monkeypatch.setattr(anchored_targets, "MIN_CLIP_NORM", 0)
    if changes is DECLINES:  # The server's teacher joins too.
        inputs = np.random.default_rng(0).normal(size=(360, 2))
        rows = pd.DataFrame(inputs, columns=["a", "b"]).assign(label=inputs.sum(axis=1) > 0)
        sources = {"data.source": rows[:300], "server.source": rows[300:]}
        values = merge_settings(values, sources | {"data.input_type": "table"})
    result = fedkd.run(values, progress=False)

    steps = []
    for number, (_, actual) in zip(result.history["round"], targets, strict=False):
        if number:
            teachers = result.teachers(number)
            expected = actual.probs[teachers.queries]
            np.testing.assert_allclose(documented_targets(teachers), expected, atol=1e-5)
            np.testing.assert_allclose(teachers.weights.sum(axis=1), 1, atol=1e-5)
            steps += [teachers.anchored] if teachers.anchored else []
    assert len(steps) >= 2
    if changes is LIMITS:  # The comparison has covered each limit.
        assert min(step.clip_factors.min() for step in steps) < 1
        assert any((step.updates.sum(axis=1) > step.gain_limit + 1e-3).any() for step in steps)
        np.testing.assert_allclose(
            teachers.probs_at(1),
            scipy.special.softmax(2 * np.log(teachers.probs + 1e-300), axis=2),
            atol=1e-9,
        )
    if changes is MASKED:
        assert teachers.names == ("sum",)


@pytest.mark.slow
def test_recipes_equal_numpy_on_the_replies(tmp_path, targets):
    guide = (DOCS / "comparing.md").read_text("utf-8")
    values = tomllib.loads(re.search(r'title="plain.toml"\n(.*?)```', guide, re.S)[1])
    brief = {"teacher.max_steps": 20, "student.max_steps": 5, "run.baselines": False}
    values = merge_settings(values, brief | {"run.output_dir": str(tmp_path)})
    result = fedkd.run(values, progress=False)
    (knot, transport), (_, plain) = sorted(targets, key=lambda pair: pair[0].key)

    replies = sorted(result.seeds[0].transfer_predictions.iterdir())
    probs = np.stack([np.load(reply / "probs.npy") for reply in replies], axis=1).astype(float)
    probs /= probs.sum(axis=2, keepdims=True)
    np.testing.assert_allclose(plain.probs, probs.mean(axis=1), atol=1e-5)
    replies = sorted(result.experiment("knot-paper").seeds[0].transfer_predictions.iterdir())
    bias = np.stack([np.load(reply / "bias.npy") for reply in replies])
    confidence = np.linalg.norm(probs - bias, axis=2)
    logits = np.random.default_rng(0).normal(size=plain.probs.shape)
    differences = scipy.special.softmax(logits, axis=1)[:, None] - probs
    costs = np.abs(differences.cumsum(axis=2)).sum(axis=2)  # in rating levels
    loss = knot.loss(torch.tensor(logits), transport, torch.arange(len(logits)))
    assert loss.item() == pytest.approx((confidence * costs).sum(axis=1).mean(), rel=1e-4)

    np.testing.assert_allclose(result.teachers(name="knot-paper").weights, confidence, atol=1e-4)
    assert result.aggregation.targets["plain"] == "uniform weighting; no calibration"


@pytest.mark.slow
def test_missing_rounds_name_those_that_exist(tmp_path):
    rounds = {"algorithm": {"name": "consensus", "rounds": 2, "samples_per_round": 40}}
    result = fedkd.run(configure(tmp_path, rounds), progress=False)
    assert result.teachers(2).queries.tolist() == list(range(40, 80))

    for key, value in [("round", 0), ("round", 3), ("name", "other"), ("seed", 7)]:
        with pytest.raises(ArgumentError, match="1, 2" if key == "round" else None) as error:
            result.teachers(**{key: value})
        assert (error.value.key, error.value.value) == (key, value)
    shutil.rmtree(result.seeds[0].at_round(0).transfer_predictions)
    with pytest.raises(ArgumentError, match=r": 2\.") as error:
        result.teachers(1)
    assert error.value.code == "missing_round"


@pytest.mark.slow
def test_weights_that_an_algorithm_ignores_are_not_shown(tmp_path):
    edit = ("students.distill(teachers)", 'students.distill(probabilities["client-0"]["probs"])')
    copy = write_copy(tmp_path / "plugin", "one-shot", edit)
    result = fedkd.run(configure(tmp_path, copy), progress=False)
    assert "weighting" not in result.aggregation.targets.item()
    with pytest.raises(ArgumentError):
        result.teachers()


@pytest.mark.parametrize("objective", ["mixture", "sum", "barycenter"])
@pytest.mark.parametrize("solver", ["auto", "sinkhorn", "pot"])
def test_named_solvers_are_the_ones_that_run(objective, solver):
    method = KNOT(objective=objective, solver=solver)
    space = build_label_space(LabelsConfig(geometry="ordinal"), ["1", "2", "3"])
    probs = np.random.default_rng(0).dirichlet(np.ones(3), (2, 3))
    teachers = ArrayEnsemble(2, 3, np.ones(3), probs=probs)
    with cProfile.Profile() as profile:
        method.starting_targets(teachers, space)
        logits = torch.zeros(2, 3, dtype=torch.float64)
        method.loss(logits, method.build_targets(teachers, space), torch.arange(2))
    called = {getattr(entry.code, "co_qualname", "") for entry in profile.getstats()}

    text = method.describe_solver(
        space, uses_loss=True, has_independent_teachers=True, has_anchored_teachers=False
    )
    functions = {
        "closed form for the loss": "ClosedFormTransport.prepare",
        "Sinkhorn for the loss": "EntropicTransport.prepare",
        "network simplex": "ExactTransport.sample_costs",
        "linear program": "exact_barycenter",
        "Sinkhorn for barycenters": "_iterate",
    }
    named = {function for name, function in functions.items() if name in text}
    assert named and named == called & set(functions.values())
