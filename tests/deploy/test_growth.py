"""Clients that outgrow their agreed size lose weight, and nothing else."""

from __future__ import annotations

import pytest

from fedkd._utils.files import read_arrays, read_json
from fedkd.app.deploy.enrollment import admit, trust
from fedkd.pipeline.local_data import LocalData
from tests.deploy import hospitals
from tests.deploy.jobs import run_job, submit
from tests.deploy.outages import CONSENT, SMALL
from tests.errors import events
from tests.patients import patients
from tests.system.anchored import held_out_losses

AGREED = {"a": 10, "b": 160, "c": 200, "d": 200}  # Each hospital declares 200 samples.


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_grown_clients_take_part_in_every_step_at_their_agreed_weight(
    tmp_path, monkeypatch, secure
):
    root = hospitals.deploy(tmp_path, CONSENT)
    for name, size in AGREED.items():
        roster = admit(root / "server", root / "clients" / name / "application.json", size)
    for name in AGREED:
        trust(root / "clients" / name, root / "server/roster.json", roster.fingerprint)
    patients(300, 2).to_csv(root / "clients/c/train.csv", index=False)  # more than it declares
    shares = []
    teach = LocalData.teach

    def record_share(*args, share, **kwargs):
        shares.append(share)
        return teach(*args, share=share, **kwargs)

    monkeypatch.setattr(LocalData, "teach", record_share)
    settings = "rounds.count=2", f"privacy.secure_aggregation={str(secure).lower()}"
    run = run_job(root, submit(root, *SMALL, *settings, "clients.evaluate_student=true"))

    for code in ("impossible_sums", "round_failed", "clipped_statistic", "missing_statistics"):
        assert not events(run, code=code)
    assert None not in held_out_losses(run)
    assert sorted(shares[:4]) == pytest.approx([size / 570 for size in AGREED.values()])
    training_sizes = read_arrays(run.at_round(1).validation)["expected"][:, 0].sum(axis=1)
    assert training_sizes / 0.9 == pytest.approx([800] if secure else [*AGREED.values()], rel=0.1)
    assert read_json(run.result)["client_evaluation"]["scores"]["num_samples"] == 200
