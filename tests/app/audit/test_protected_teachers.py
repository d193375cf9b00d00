"""Tests of auditing runs that use a privacy mechanism."""

import numpy as np
import pytest

from fedkd.app.audit.run import AuditResult, audit_seed
from tests.app.audit.conftest import Run, run_small

SKEWED = {
    "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.5}},
    "teacher": {"model": "bow", "max_steps": 80},
}


def mean(result: AuditResult, key: str) -> float:
    return float(np.mean([metrics[key] for metrics in result.label_inference.values()]))


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> AuditResult:
    return audit_seed(run_small(tmp_path_factory.mktemp("plain"), **SKEWED), 100)


@pytest.mark.slow
def test_dp_sgd_teachers_pass_audit(run: Run, plain: AuditResult) -> None:
    privacy = {"epsilon": 3, "mechanism": {"name": "dp-sgd"}}
    result = audit_seed(run(**SKEWED, privacy=privacy), 100)
    assert len(result.epsilon) == 3 and not result.violations
    assert all(bounds.upper is not None and bounds.upper <= 3 for bounds in result.epsilon.values())
    # The best attack on a Gaussian mechanism with epsilon = 3 and delta = 1e-5 has an AUC of 0.69.
    assert result.pooled["confidence"].high < 0.69 < plain.pooled["confidence"].auc


@pytest.mark.slow
@pytest.mark.usefixtures("hard_labels")
def test_privacy_mechanism_is_applied_to_predictions_queried_by_the_audit(run: Run) -> None:
    folder = run(**SKEWED, privacy={"mechanism": {"name": "hard-labels"}})
    audit_seed(folder, 20)
    with np.load(folder.root / "audit" / "probes.npz") as arrays:
        predictions = [arrays[name] for name in arrays.files if name.startswith("probs/")]
    assert set(np.unique(np.concatenate(predictions))) == {0.0, 1.0}


@pytest.mark.slow
def test_attack_is_at_chance_for_a_negligible_epsilon(run: Run) -> None:
    """A control: the AUC above 0.5 at epsilon 3 is permitted leakage, not a bias of the audit."""
    privacy = {"epsilon": 0.01, "mechanism": {"name": "dp-sgd"}}
    attack = audit_seed(run(**SKEWED, privacy=privacy), 100).pooled["confidence"]
    assert attack.low < 0.5 < attack.high
