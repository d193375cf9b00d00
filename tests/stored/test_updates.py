"""What a release stored for an update keeps its meaning: lineage, consent and spent budget."""

import os

import pytest

from fedkd.app.deploy import enrollment
from fedkd.app.deploy.approval.classes import unknown_classes
from fedkd.app.deploy.approval.data_version import load_settings
from fedkd.app.deploy.scheduler import Scheduler
from fedkd.data.samples import Samples
from fedkd.errors import DeployError
from fedkd.federation.ancestors import read_ancestors
from fedkd.federation.run_directory import RunDirectory
from tests.errors import raises
from tests.stored import archives
from tests.stored.archives import cases, command, expected
from tests.stored.comparison import assert_contains

deployments = pytest.mark.parametrize(("release", "name"), cases("updates", "deployments"))


@deployments
def test_deployed_child_keeps_its_parent_and_the_budget_of_both_jobs(release, name, copied):
    root, values = copied("updates"), expected(release, "updates")["deployments"][name]
    for folder, spent in values["spending"].items():
        assert_contains(archives.spending(root / folder), spent)
    queue = Scheduler(root / name / "server", lambda: None)
    assert [queue.find(job).state for job in values["jobs"]] == ["completed"] * 2
    ancestors = read_ancestors(RunDirectory(root / values["run"]))
    assert [ancestor.job for ancestor in ancestors] == values["jobs"][:1]
    ledger = root / name / "clients/a/state/ledger.jsonl"
    options = "--client", ledger, "--verify", root / name / "server/roster.json"
    assert "ledgers match" in command("ledger", root / values["run"], *options)


@deployments
@pytest.mark.parametrize("newest", [0, 1])
def test_reported_budget_does_not_depend_on_the_times_of_files(release, name, copied, newest):
    values = expected(release, "updates")["deployments"][name]
    server = copied("updates") / name / "server"
    for file in server.glob("work/runs/*/*/*/ledger.jsonl"):
        time = 2 if file.parents[1].name == values["jobs"][newest] else 1
        os.utime(file, (time, time))
    assert_contains(archives.spending(server), values["spending"][f"{name}/server"])


@deployments
def test_client_keeps_the_class_that_it_accepted_and_gains_no_other(name, stored):
    client = stored("updates") / name / "clients/a"
    names = ["ill", "invented", "unsure", "well"]
    unknown = unknown_classes(names, load_settings(client), None, client / "state")
    assert unknown == ["invented"]


@deployments
@pytest.mark.parametrize("is_confirmed", [True, False])
def test_confirmed_sizes_let_smaller_clients_join(name, copied, is_confirmed):
    server = copied("updates", name) / "server"
    applications = []
    for client in "xyz":
        file = enrollment.invite(server, client)
        fingerprint = enrollment.Invitation.read(file).fingerprint
        folder = server.with_name(client)
        applications.append(enrollment.join(folder, file, fingerprint, set_up=lambda *_: 100))
    if is_confirmed:
        assert sorted(enrollment.admit(server, applications).active) == list("abxyz")
    else:
        (server / "confirmed-sizes.json").unlink()
        with raises(DeployError, code="unconfirmed_size"):
            enrollment.admit(server, applications)


@pytest.mark.parametrize(("release", "name"), cases("updates", "children"))
def test_child_keeps_the_test_samples_of_absent_sites(release, name, stored):
    run = RunDirectory(stored("updates") / name)
    assert_contains(archives.lineage(run), expected(release, "updates")["children"][name])
    assert len(Samples.read(run.parent_test).label) == 48  # a fifth of two sites of 120
