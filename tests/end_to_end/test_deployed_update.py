"""A running federation gains a site with a new class, as its simulation did before."""

import os
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from typer.testing import CliRunner

import fedkd
from fedkd.app.cli.app import app
from fedkd.app.deploy.approval.data_version import current_version, load_settings
from fedkd.app.deploy.approval.decisions import pending_jobs, review_job
from fedkd.app.deploy.enrollment import Invitation
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.roster import read_roster
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy.federation import share_noise
from tests.app.deploy.jobs import details
from tests.end_to_end.deployment import Deployment, free_ports, running, wait_for
from tests.errors import codes

CENTERS = {"ant": (0, 0), "bee": (4, 0), "cat": (0, 4)}  # The new class sorts between the others.
SETTINGS = {
    "data.test_size": 0,  # Like the deployment, it then holds out queries instead of rows.
    "data.transfer.max_samples": 200,
    "algorithm": {"rounds": 2, "bounded": False},
    "student": {"model": "mlp", "hidden_sizes": [8], "epochs": 20},
    "teacher.max_steps": 10,
}


def animals(classes, seed, count=120):
    labels = np.resize(classes, count)
    noise = np.random.default_rng(seed).normal(size=(count, 2))
    points = np.array([CENTERS[label] for label in labels]) + noise
    return pd.DataFrame(points.round(3), columns=["x", "y"]).assign(label=labels)


OLD = {"east": animals(["ant", "cat"], 0), "north": animals(["ant", "cat"], 1)}
NEW = {"south": animals(["ant", "bee"], 2)}
EXAM = animals(list(CENTERS), 3)


def cli(command):
    umask = os.umask(0o022)
    try:
        result = CliRunner().invoke(app, command, catch_exceptions=False)
    finally:
        os.umask(umask)
    assert result.exit_code == 0, result.output
    return result.stdout


def enroll(sites, result, job, options=""):
    """Export a simulation as ``job``, and enroll sites with its data and noise."""
    result.export_job(job, bounded=False)
    simulated = RunDirectory(result.folder / "0")
    cli(f"deploy invite server {' '.join(sites)} --job {job}/job.toml {options}")
    for name, rows in sites.items():
        rows.to_csv(f"{name}.csv", index=False)
        file = Path(f"server/invitations/{name}.json")
        consent = f"--fingerprint {Invitation.read(file).fingerprint} --without-dp --yes"
        cli(f"deploy join {name} {file} --data {name}.csv {consent} --set min_reply_seconds=0")
        cli(f"deploy admit server {name}/application.json")
        share_noise(Path(name), simulated.client(list(OLD | NEW).index(name)))
    fingerprint = read_roster(Path("server")).fingerprint
    for name in OLD | sites:
        cli(f"deploy trust {name} server/roster.json --fingerprint {fingerprint}")


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.filterwarnings(
    "ignore:One column nearly", "ignore:No site has all", "ignore:Far outside"
)
def test_deployment_adds_a_site_and_a_class_with_one_review_per_old_site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    first = fedkd.fit(OLD, "label", overrides=SETTINGS)
    second = fedkd.fit(OLD | NEW, "label", parent=first, overrides=SETTINGS)
    enroll(OLD, first, "first", f"--server 127.0.0.1:{free_ports(1)[0]}")
    old_sites = [tmp_path / name for name in OLD]
    deployment = Deployment(tmp_path / "server", list(old_sites))
    with running(deployment):
        jobs = [cli("deploy submit server first/job.toml --wait").split()[0]]
        enroll(NEW, second, "second")
        deployment.clients.append(tmp_path / "south")
        cli("deploy up south")
        jobs.append(cli("deploy submit server second/job.toml --from latest").strip())
        for site in old_sites:
            wait_for(lambda site=site: jobs[1] in pending_jobs(site))
            review = review_job(site, jobs[1])
            assert "refused" not in codes(review) and details(review, "new_classes", "count") == {1}
            cli(f"deploy approve {site.name} {jobs[1]}")
        deployment.finish(jobs[1])
        runs = [RunDirectory(deployment.server / job.runs[0]) for job in deployment.queue.jobs()]

    for site in old_sites:
        assert current_version(site, load_settings(site)).number == 1
        ledger = open_budget(site / "state", "").ledger
        assert [entry["decision"]["job"] for entry in ledger.decisions] == jobs
        received = [entry for run in runs for entry in read_ledger(run.root / "ledger.jsonl")]
        assert ledger.bytes_sent == sum(
            e["wire_bytes"] for e in received if e["client"] == site.name
        )
        options = f"--client {ledger.path} --verify server/roster.json"
        assert "ledgers match" in cli(f"ledger {runs[1].root} {options}")
    for run, simulated in zip(runs, (first, second), strict=True):
        student = fedkd.load_student(run.root)
        np.testing.assert_allclose(
            student.predict_proba(EXAM), simulated.student.predict_proba(EXAM), atol=1e-5
        )
    assert np.mean(student.predict(EXAM) == EXAM.label) > 0.9
