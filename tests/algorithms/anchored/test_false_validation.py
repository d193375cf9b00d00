"""One client's validation cannot stop bounded rounds, nor undo them without a warning."""

import numpy as np
import pytest

from clients.site import LocalSite
from fedkd.algorithms.anchored import VALIDATION
from fedkd.calibration.validation import SCALES
from fedkd.results.seed_result import read_result
from tests.algorithms.anchored.skewed_federation import (
    accuracy,
    kept_round,
    round_accuracies,
    skewed,
)
from tests.end_to_end.small import run
from tests.errors import events

CURRENT, FIRST = np.meshgrid(SCALES, SCALES, indexing="ij")
# The loss per sample that the liar reports for each blend of a later student with student 0.
LIES = {
    "none": None,
    "all blends are bad": np.full(CURRENT.shape, 4.0),
    "only student 0 is good": 4.0 * (CURRENT > 0),
    "only overconfidence is good": 4.0 * (2 * SCALES[-1] > CURRENT + FIRST),
}


@pytest.fixture
def shared_models(tmp_path_factory, monkeypatch):
    """Train the teachers and students that a lie does not affect only once, with a stage cache."""
    monkeypatch.setenv("FEDKD_CACHE", str(tmp_path_factory.getbasetemp() / "false-validation"))


@pytest.mark.slow
@pytest.mark.usefixtures("shared_models")
@pytest.mark.parametrize("lie", LIES)
def test_bounded_rounds_survive_a_false_loss_or_warn_without_a_name(tmp_path, monkeypatch, lie):
    honest = LocalSite.values

    def falsify(site):
        values = honest(site)
        is_later_validation = site.step.name == VALIDATION and site.step.round > 1
        if lie != "none" and is_later_validation and site.client.config.name == "client-2":
            values[1 : 1 + CURRENT.size] = values[0] * LIES[lie].ravel()  # They follow the count.
        return values

    monkeypatch.setattr(LocalSite, "values", falsify)
    folder = run(skewed(tmp_path, clients={"count": 4}, algorithm={"rounds": 3, "bounded": True}))
    assert kept_round(folder) == 3
    warnings = events(folder, code="rounds_discarded")
    if lie == "only student 0 is good":
        (warning,) = warnings
        assert "client-" not in str(warning), "a liar could make any name that of an honest client"
    else:
        assert not warnings
        assert accuracy(folder) > round_accuracies(folder)[0] + 0.03
        result = read_result(folder)
        first, *_, last = (record["students"]["cross-entropy"]["nll"] for record in result.rounds)
        assert result.methods["cross-entropy"]["nll"] < (first + last) / 2
