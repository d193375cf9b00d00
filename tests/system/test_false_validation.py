"""One client's validation cannot stop bounded rounds, nor undo them without being named."""

from __future__ import annotations

import numpy as np
import pytest

from clients.site import LocalSite
from fedkd.algorithms.anchored import VALIDATION
from fedkd.calibration.validation import SCALES
from tests.errors import events
from tests.system.anchored import accuracy, kept_round, round_accuracies, skewed
from tests.system.small import run

CURRENT, FIRST = np.meshgrid(SCALES, SCALES, indexing="ij")
# The loss per sample that the liar reports for each blend of a later student with student 0.
LIES = {
    "none": None,
    "all blends are bad": np.full(CURRENT.shape, 4.0),
    "only student 0 is good": 4.0 * (CURRENT > 0),
}


@pytest.mark.parametrize("lie", LIES)
def test_bounded_rounds_survive_a_false_loss_or_name_the_client(tmp_path, monkeypatch, lie):
    honest = LocalSite.values

    def falsify(site):
        values = honest(site)
        is_later_validation = site.step.name == VALIDATION and site.step.round > 1
        if lie != "none" and is_later_validation and site.client.config.name == "client-2":
            values[1 : 1 + CURRENT.size] = values[0] * LIES[lie].ravel()  # They follow the count.
        return values

    monkeypatch.setattr(LocalSite, "values", falsify)
    folder = run(skewed(tmp_path, clients={"count": 4}, rounds={"count": 3, "bounded": True}))
    assert kept_round(folder) == 3
    named = [event["clients"] for event in events(folder, code="rounds_vetoed")]
    if lie == "only student 0 is good":
        assert named == [["client-2"]]
    else:
        assert not named
        assert accuracy(folder) > round_accuracies(folder)[0] + 0.03
