"""The audit of a run with anchored rounds."""

import numpy as np
import pytest

from clients.client import load_client
from clients.teachers.audit_probe import validation_indices
from fedkd.app.audit.run import audit_run
from fedkd.app.report.leakage import describe_audit
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import skewed
from tests.app.deploy.reviews import WORDS, write_csv
from tests.end_to_end.small import run
from tests.errors import codes


@pytest.mark.slow
def test_audit_finds_what_an_anchored_teacher_memorizes_and_names_its_gaps(tmp_path):
    rng = np.random.default_rng(0)
    # These give 240 candidates per side. With 80, the interval is so wide that the choice of
    # candidates decides whether its lower end passes the threshold.
    words = [f"w{index}" for index in range(1200)]
    rows = [(" ".join(rng.choice(words, 12)), [*WORDS][index % 2]) for index in range(1200)]
    write_csv(tmp_path / "random.csv", rows)
    model = {"model": "bow", "num_features": 4096}
    data = {"source": str(tmp_path / "random.csv"), "transfer": {"max_samples": 1800}}
    folder = run(skewed(tmp_path, data=data, clients={"count": 1}, teacher=model, student=model))
    ((_, result),) = audit_run(folder.root)
    assert result.pooled["anchored-update"].low > 0.7
    assert {"anchored_rounds", "not_attacked"} <= set(codes(result.notes))
    assert "anchored" in describe_audit([read_result(folder)])[1]

    _, held_out = load_client(folder.client(0)).local_data().split
    assert len(held_out) and set(held_out) <= set(validation_indices(folder.client(0)))
