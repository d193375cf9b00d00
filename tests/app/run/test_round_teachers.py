"""``RunResults.teachers`` reproduces the targets that students got, and rows say what they are."""

from __future__ import annotations

import re
from pathlib import Path

import numpy as np
import pytest
import scipy

import fedkd
from fedkd.app.infer.python_inputs import merge_settings
from fedkd.pipeline import student
from tests.algorithms.copies import PUBLIC, settings

DOCS = Path(__file__).parents[3] / "docs"
GUIDE = (DOCS / "reference/rounds.md").read_text("utf-8").split("## Inspecting")[1]
WEIGHTED_MEAN, ANCHORED_TARGETS = re.findall(r"^```py\n(.*?)^```", GUIDE, re.S | re.M)[:2]
ONE_SHOT = {"algorithm.name": "one-shot"}
MASKED = {"privacy.secure_aggregation": True}

pytestmark = pytest.mark.usefixtures("blank_charts")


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
    """Run the reference page's recipe for this kind of round."""
    code = ANCHORED_TARGETS if teachers.anchored else WEIGHTED_MEAN
    names = {"np": np, "scipy": scipy, "teachers": teachers}
    exec(code.split("\n", 1)[1], names)
    return names["targets"]


def assert_check_agrees(values: dict, result: fedkd.RunResults) -> None:
    """``check`` names all that the run applied. Only tuning may find a correction needless."""
    for name, text in fedkd.plan(values).students:
        applied = set(re.split("; then |[;,] ", "; ".join(result.aggregation.loc[name])))
        applied -= {"", "the round and blend that validation selected"}
        applied -= {"pulls toward independent teachers"}
        expected = set(re.split("[;,] ", text.split("; ", 1)[1]))
        assert applied <= expected and expected - applied <= {"prior correction"}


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
    assert_check_agrees(values, result)


@pytest.mark.parametrize(
    "changes",
    [
        {"clients.count": 4, "algorithm.rounds": 4, "release.encoding": "uint8"},
        MASKED,
        {
            "algorithm.bounded": True,
            "data.transfer": {"max_samples": 80},
            "method": [{"name": "kd", "weights": "norm"}],
        },
        {
            "server.source": "server.csv",
            "teacher.override": [{"clients": [0], "model": "callable", "function": "x"}],
        },
    ],
    ids=["limits", "masked", "bounded-norm", "server-and-pull"],
)
def test_anchored_rounds_give_their_targets(tmp_path, targets, changes):
    values = configure(tmp_path, {"algorithm.rounds": 3} | changes)
    result = fedkd.run(values, progress=False)

    numbers = result.history["round"].tolist()
    rounds = {n: (result.teachers(n), targets[i][1]) for i, n in enumerate(numbers) if n}
    for teachers, actual in rounds.values():
        expected = actual.probs[teachers.queries]
        np.testing.assert_allclose(documented_targets(teachers), expected, atol=1e-5)
        np.testing.assert_allclose(teachers.weights.sum(axis=1), 1, atol=1e-5)
    steps = [teachers.anchored for teachers, _ in rounds.values() if teachers.anchored]
    assert len(steps) >= 2
    print(
        [
            (
                t.names,
                t.rule,
                t.anchored
                and (
                    t.anchored.clip_factors,
                    abs(t.anchored.momentum).max(),
                    (t.anchored.updates.sum(1) > t.anchored.gain_limit + 1e-6).mean(),
                ),
            )
            for t, _ in rounds.values()
        ]
    )
    assert_check_agrees(values, result)
