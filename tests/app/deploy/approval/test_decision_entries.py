"""Approvals and refusals are signed entries of a client's ledger, which spend nothing."""

import hashlib
import os
import pwd
from datetime import UTC, datetime, timedelta

import pytest

from fedkd.app.deploy.approval.decisions import receive_job
from fedkd.errors import DeployError, LedgerError, PolicyError
from fedkd.federation import decision_entries
from fedkd.federation.agreement import is_approved
from fedkd.federation.privacy import ledger
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.ledger_comparison import check_signatures, compare_ledgers
from fedkd.federation.protocol.messages import read_refusal
from tests.app.deploy.coordinator import ask
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import DP_SGD, configure, deploy_reviews, write_csv
from tests.errors import assert_refused, raises, run_cli

NOTHING_SPENT = {"events": [], "units": [None], "num_samples": 0, "bytes": 0}


@pytest.fixture
def client(tmp_path):
    folder = deploy_reviews(tmp_path / "d", DP_SGD)
    configure(folder, min_reply_seconds=0)
    return folder


@pytest.fixture
def clock(monkeypatch):
    """A date that only the test advances, so that midnight cannot reset the daily limit."""

    class Clock:
        time = datetime(2030, 1, 1, tzinfo=UTC)

        @classmethod
        def now(cls, zone):
            return cls.time

    for module in (ledger, decision_entries):
        monkeypatch.setattr(module, "datetime", Clock)
    return Clock


def decisions(client, *fields):
    entries = compare_ledgers(client / "state").decisions
    return [tuple(entry["decision"].get(field) for field in fields) for entry in entries]


@pytest.mark.slow
def test_operators_decisions_are_recorded_with_their_identity(client, capsys, monkeypatch):
    monkeypatch.setenv("LOGNAME", "somebody else")
    first, second, third = (submit(client.parents[1]) for _ in range(3))
    for job in (first, second, third):
        receive_job(client, job.to_bytes())
    run_cli("deploy", "approve", client, first.id, "--by", "Ana", "--reason", "IRB 7")
    run_cli("deploy", "reject", client, second.id)
    run_cli("deploy", "reject", client, first.id, "--by", "Bo")
    run_cli("deploy", "approve", client, second.id)
    (client / "policy.toml").write_text(policy := f"{DP_SGD}max_queries = 9999")
    run_cli("deploy", "approve", client, third.id)
    run_cli("deploy", "refresh", client)
    user = pwd.getpwuid(os.getuid()).pw_name
    assert decisions(client, "outcome", "job", "by", "user") == [
        ("approved", first.id, "Ana", user),
        ("rejected", second.id, "operator", user),
        ("revoked", first.id, "Bo", user),
        ("approved", second.id, "operator", user),
        ("revoked", "", "policy", ""),
        ("approved", third.id, "operator", user),
        ("revoked", "", "operator", user),
    ]
    hashes = tuple(hashlib.sha256(data).hexdigest() for data in (third.to_bytes(), policy.encode()))
    assert decisions(client, "job_sha256", "policy_sha256")[5] == hashes
    assert check_signatures(client / "state/ledger.jsonl", client / "roster.json") == (7, 0)
    assert open_budget(client / "state", "").ledger.totals == NOTHING_SPENT
    capsys.readouterr()
    run_cli("ledger", client)
    output = capsys.readouterr().out
    assert all(text in output for text in (first.id, "Ana", "IRB 7", user))


@pytest.mark.usefixtures("clock")
def test_policy_records_each_refusal_once_and_without_private_values(client):
    (client / "policy.toml").write_text(f"{DP_SGD}approval.automatic = true")
    root = client.parents[1]
    allowed, forbidden = submit(root), submit(root, "privacy.mechanism.name='pate'")
    for job in (forbidden, forbidden, allowed):
        receive_job(client, job.to_bytes())
    for _ in range(2):
        refusal = read_refusal(ask(client, forbidden.runs[0], "query.describe"))
    with raises(DeployError, code="malformed_job"):
        receive_job(client, b"{")
    write_csv(client / "private.csv", [("a text", "gout")])  # no valid row
    assert not receive_job(client, (invalid := submit(root)).to_bytes())
    assert decisions(client, "outcome", "job", "by", "message_type") == [
        ("refused", forbidden.id, "policy", None),
        ("approved", allowed.id, "policy", None),
        ("refused", forbidden.id, "policy", "query.describe"),
        ("refused", "", "policy", None),
        ("refused", invalid.id, "policy", None),
    ]
    reasons = [reason for (reason,) in decisions(client, "reason")]
    assert "privacy.mechanism" in reasons[0] and reasons[2] == refusal.reason and reasons[4]
    assert "gout" not in (client / "state/ledger.jsonl").read_text()
    assert open_budget(client / "state", "").ledger.totals == NOTHING_SPENT


def test_coordinator_cannot_fill_the_ledger_with_refusals(client, clock, monkeypatch):
    monkeypatch.setattr(decision_entries, "MAX_REFUSALS_PER_DAY", 5)

    def provoke(count):
        for index in range(count):
            reply = ask(client, f"{index}{'x' * 10**5}/0", "query.describe")
            assert_refused(reply, PolicyError, code="not_approved")

    provoke(20)
    assert len(decisions(client)) == 5 + 1  # The last one says that the rest is missing.
    assert (client / "state/ledger.jsonl").stat().st_size < 6 * 2500
    approve(client, job := submit(client.parents[1]))
    assert read_refusal(ask(client, job.runs[0], "query.describe")) is None
    clock.time += timedelta(days=1)
    provoke(1)
    assert decisions(client, "outcome")[6:] == [("approved",), ("refused",)]


def test_damaged_ledger_prevents_approvals_but_not_rejections(client):
    approve(client, job := submit(client.parents[1]))
    file = client / "state/ledger.jsonl"
    file.write_text(damaged := file.read_text().replace("operator", "someone"))
    ledger.open_ledger.cache_clear()
    with raises(LedgerError, code="broken_chain"):
        approve(client)
    run_cli("deploy", "reject", client, job.id)
    assert not is_approved(client / "state", job.id)
    assert_refused(ask(client, job.runs[0], "query.describe"), PolicyError, code="not_approved")
    assert file.read_text() == damaged


@pytest.mark.slow
def test_provoked_refusals_do_not_hide_an_approval(client, capsys):
    approve(client, job := submit(client.parents[1]))
    for index in range(25):
        decision_entries.record_request_refusal(client, f"{index:016x}/0", "query.describe", "no")
    run_cli("ledger", client)
    output = capsys.readouterr().out
    assert job.id in output and f"{24:016x}" in output and f"{1:016x}" not in output
