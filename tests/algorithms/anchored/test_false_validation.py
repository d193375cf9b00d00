"""One client's validation cannot stop bounded rounds, nor undo them without being named."""

from __future__ import annotations

import numpy as np
import pytest

from clients.site import LocalSite
from fedkd.algorithms.anchored import VALIDATION
from fedkd.calibration.validation import SCALES, ValidationSums, held_out_losses
from fedkd.methods.anchored_rule import check_veto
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


@pytest.mark.usefixtures("shared_models")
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
    folder = run(skewed(tmp_path, clients={"count": 4}, algorithm={"rounds": 3, "bounded": True}))
    assert kept_round(folder) == 3
    named = [event["clients"] for event in events(folder, code="rounds_vetoed")]
    if lie == "only student 0 is good":
        assert named == [["client-2"]]
    else:
        assert not named
        assert accuracy(folder) > round_accuracies(folder)[0] + 0.03
        result = read_result(folder)
        first, *_, last = (record["students"]["cross-entropy"]["nll"] for record in result.rounds)
        assert result.methods["cross-entropy"]["nll"] < (first + last) / 2


@pytest.mark.parametrize("lies", [False, True])
def test_client_that_spoils_the_temperature_is_named(lies):
    labels = (np.arange(100) < 80).astype(int)

    def sums(probability):
        logits = (np.log([[1 - p, p]] * 100) for p in (probability, 0.55))
        losses = held_out_losses(*logits, labels)
        return ValidationSums(np.array([100.0]), losses, np.zeros(2), np.zeros((2, 2)))

    first, last = ({(name,): sums(p) for name in "abc"} for p in (0.55, 0.8))
    if lies:
        last["c",].losses[:] = 100 * LIES["only overconfidence is good"]
    assert [notice.details["clients"] for notice in check_veto(first, last)] == [["c"]] * lies
