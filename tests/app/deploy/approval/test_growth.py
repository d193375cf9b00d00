"""Clients that outgrow their agreed size lose weight, and nothing else."""

import pytest

import fedkd
from fedkd._utils.files import read_arrays, read_json
from fedkd.algorithms.anchored import VALIDATION
from fedkd.app.deploy.enrollment import admit, trust
from fedkd.pipeline.local_data import LocalData
from tests.algorithms.anchored.skewed_federation import held_out_losses, step_dir
from tests.app.deploy import hospitals
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.outages import CONSENT, JOBS, SMALL
from tests.errors import events
from tests.patients import patients

AGREED = {"a": 10, "b": 160, "c": 200, "d": 200}  # Each hospital declares 200 samples.


def agree_on(root, sizes):
    for name, size in sizes.items():
        roster = admit(root / "server", root / "clients" / name / "application.json", size)
    for name in sizes:
        trust(root / "clients" / name, root / "server/roster.json", roster.fingerprint)


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_grown_clients_take_part_in_every_step_at_their_agreed_weight(
    tmp_path, monkeypatch, secure
):
    root = hospitals.deploy(tmp_path, CONSENT)
    agree_on(root, AGREED)
    patients(300, 2).to_csv(root / "clients/c/train.csv", index=False)  # more than it declares
    shares = []
    teach = LocalData.teach

    def record_share(*args, share, **kwargs):
        shares.append(share)
        return teach(*args, share=share, **kwargs)

    monkeypatch.setattr(LocalData, "teach", record_share)
    settings = "algorithm.rounds=2", f"privacy.secure_aggregation={str(secure).lower()}"
    run = run_job(root, submit(root, *SMALL, *settings, "clients.evaluate_student=true"))

    for code in ("impossible_sums", "round_failed", "clipped_statistic", "missing_statistics"):
        assert not events(run, code=code)
    assert None not in held_out_losses(run)
    assert sorted(shares[:4]) == pytest.approx([size / 570 for size in AGREED.values()])
    sums = read_arrays(step_dir(run, 1, VALIDATION) / "sums.npz")
    training_sizes = sums["expected"][:, 0].sum(axis=1)
    assert training_sizes / 0.9 == pytest.approx([800] if secure else [*AGREED.values()], rel=0.1)
    assert read_json(run.result)["client_evaluation"]["scores"]["num_samples"] == 200


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "size"), [("dp-rounds", 570), ("secure-dp-rounds", 800)])
def test_noisy_sums_of_grown_clients_stand_for_the_samples_in_them(tmp_path, kind, size):
    policy, *settings = JOBS[kind]
    root = hospitals.deploy(tmp_path, policy)
    agree_on(root, AGREED)
    run = run_job(root, submit(root, *SMALL, *settings))
    assert not events(run, code="round_failed") and not events(run, code="clipped_statistic")
    assert (step_dir(run, 2, "votes") / "sums.npz").is_file()
    (file,) = run.root.glob("statistics/*.npz")
    assert read_arrays(file)["_num_samples"] == size


@pytest.mark.slow
def test_grown_topic_client_still_adds_its_words(topic_deployment):
    before = run_job(topic_deployment, submit(topic_deployment))
    agree_on(topic_deployment, {"client-0": 20, "client-1": 5000, "client-2": 5000})
    after = run_job(topic_deployment, submit(topic_deployment))
    students = [fedkd.load_student(run.root) for run in (before, after)]
    assert students[0].idf.tolist() == students[1].idf.tolist()
    assert students[0].top_words() != students[1].top_words()  # Its teacher has lost weight.
