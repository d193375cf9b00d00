"""The audit of runs with mechanisms: what is undone, what is promised, what probes are answered."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.audit.run import AuditResult, audit_seed
from tests.audit.conftest import Run

SKEWED = {
    "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.5}},
    "teacher": {"model": "bow", "max_steps": 80},
}


def mean(result: AuditResult, key: str) -> float:
    return float(np.mean([figures[key] for figures in result.label_inference.values()]))


@pytest.mark.slow
def test_temperature_buys_nothing_from_who_knows_it(run: Run) -> None:
    plain = audit_seed(run(**SKEWED), 100)
    mechanism = {"name": "temperature", "temperature": 4}
    soft = audit_seed(run(**SKEWED, privacy={"mechanism": mechanism}), 100)
    assert mean(soft, "tv") > mean(soft, "tv_inverted") + 0.02
    assert mean(soft, "tv_inverted") == pytest.approx(mean(plain, "tv"), abs=0.02)
    assert soft.pooled["confidence"].auc == pytest.approx(plain.pooled["confidence"].auc, abs=0.03)


@pytest.mark.slow
def test_privately_trained_teachers_keep_their_promise(run: Run) -> None:
    privacy = {"epsilon": 3, "mechanism": {"name": "dp-sgd"}}
    result = audit_seed(run(**SKEWED, privacy=privacy), 100)
    assert len(result.epsilon) == 3 and not result.violations
    assert all(bounds.upper is not None and bounds.upper <= 3 for bounds in result.epsilon.values())
    assert result.pooled["confidence"].low < 0.55


def test_probes_are_answered_as_a_release_would_be(run: Run) -> None:
    folder = run(**SKEWED, privacy={"mechanism": {"name": "argmax"}})
    audit_seed(folder, 20)
    with np.load(folder.root / "audit" / "probes.npz") as arrays:
        answers = [arrays[name] for name in arrays.files if name.startswith("probs/")]
    assert set(np.unique(np.concatenate(answers))) == {0.0, 1.0}
