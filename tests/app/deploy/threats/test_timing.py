"""A coordinator tries to read a record from how long DP training takes."""

import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from fedkd.app.deploy import reply_times
from fedkd.app.deploy.approval.decisions import receive_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.reply_times import coarse_reply_time, round_up
from fedkd.app.deploy.worker import handle_requests
from fedkd.app.engines.inline import InlineGrid
from fedkd.errors import ScenarioError
from fedkd.federation.agreement import is_approved
from fedkd.federation.privacy import dp_sgd_training
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.mechanisms import pate
from fedkd.federation.protocol.messages import REQUEST, read_refusal, request_content
from fedkd.federation.requests import SEND, STEP
from tests.app.deploy import hospitals, jobs
from tests.app.deploy.coordinator import PUBLIC, ask, forge, offer
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import DP_SGD, PATE, configure, deploy_reviews
from tests.errors import raises


def spent(client):
    return compute_epsilon(open_budget(client / "state", "").ledger.events, 1e-5)


def test_overflowing_record_takes_no_extra_pass_and_adds_nothing():
    layer = torch.nn.Linear(3, 2)
    passes = []
    layer.register_forward_hook(lambda _, inputs, __: passes.append(len(inputs[0])))

    def run(features):
        passes.clear()
        sums = dp_sgd_training._clipped_sum(layer, 1, features, torch.arange(len(features)) % 2)
        return list(passes), sums

    normal = torch.linspace(-1, 1, 12).reshape(4, 3)
    expected_passes, _ = run(normal)
    for value in (3e38, torch.inf, torch.nan):
        actual_passes, sums = run(torch.vstack([normal[:3], torch.full((1, 3), value)]))
        assert actual_passes == expected_passes
        torch.testing.assert_close(sums, run(normal[:3])[1])


@pytest.mark.parametrize("setting", [{"learning_rate": 5e36}, {"max_grad_norm": 1e30}])
def test_job_cannot_set_extreme_hyperparameters(tmp_path, setting):
    client = deploy_reviews(root := tmp_path / "d", "epsilon = 1")
    job = forge(submit(root), privacy={"mechanism": {"name": "dp-sgd", **setting}})
    with raises(ScenarioError, value=next(iter(setting.values()))):
        JobPlan(client, job)


def test_training_is_charged_at_its_start_and_only_once(tmp_path, monkeypatch):
    client = deploy_reviews(root := tmp_path / "d", DP_SGD + "approval.max_job_epsilon = 1")
    run, public_id = offer(client, PUBLIC)
    with monkeypatch.context() as patch:
        patch.setattr(dp_sgd_training, "_clipped_sum", None)  # interrupts the first step
        assert read_refusal(ask(client, run, "train"))
    assert spent(client) == pytest.approx(1, abs=0.01)
    approve(client, job := submit(root))  # A new job can resume, although the budget is spent.
    for message_type in ("train", "predict_transfer"):
        for name in (job.runs[0], run):
            assert not read_refusal(ask(client, name, message_type, transfer_id=public_id))
    entries = read_ledger(client / "state/ledger.jsonl")
    assert sum(bool(entry["event"]) for entry in entries) == 1
    assert entries[-1]["epsilon_spent"] == pytest.approx(1, abs=0.01)
    next(client.glob("state/teachers/*/teacher.json")).unlink()
    assert read_refusal(ask(client, run, "train")).error == "BudgetError"


def test_pate_is_charged_for_its_approved_votes_when_training_starts(tmp_path, monkeypatch):
    client = deploy_reviews(root := tmp_path / "d", PATE + "approval.max_job_epsilon = 1")
    run, public_id = offer(client, PUBLIC)
    with monkeypatch.context() as patch:
        patch.setattr(pate, "assign_shards", None)  # interrupts the training
        assert read_refusal(ask(client, run, "train"))
    assert spent(client) == pytest.approx(1, abs=0.01)
    approve(client, job := submit(root))  # A new job can resume, although the budget is spent.
    for name in (job.runs[0], run):
        assert not read_refusal(ask(client, name, "predict_transfer", transfer_id=public_id))
    entries = read_ledger(client / "state/ledger.jsonl")
    assert [entry["event"]["count"] for entry in entries if entry["event"]] == [len(PUBLIC)]
    assert entries[-1]["epsilon_spent"] == pytest.approx(1, abs=0.01)
    approve(client, job := submit(root, "release.encoding='uint8'"))
    other_chunk = ask(client, job.runs[0], "predict_transfer", transfer_id=public_id, stop=60)
    assert read_refusal(other_chunk).error == "BudgetError"  # 50 + 60 votes were not paid for.
    next(client.glob("state/teachers/*/teacher.json")).unlink()
    assert read_refusal(ask(client, run, "train")).error == "BudgetError"


@pytest.mark.parametrize("minimum", [0.5, 3])
def test_reply_times_are_coarse(minimum):
    elapsed = np.geomspace(1e-3, 500, 2000)
    for phase in (0, 0.3, 0.99):
        sent = np.array([round_up(seconds, minimum, phase) for seconds in elapsed])
        assert (elapsed <= sent).all() and (sent <= np.maximum(2 * elapsed, minimum)).all()
        assert len(set(sent)) <= 13
        assert 1e5 <= round_up(1e5, minimum, phase) <= 1e5 + 600


@pytest.mark.parametrize(
    ("policy", "message_type", "num_delays"), [(DP_SGD, STEP, 1), (DP_SGD, SEND, 1), ("", STEP, 0)]
)
def test_worker_delays_even_refusals_under_dp_only(
    tmp_path, monkeypatch, policy, message_type, num_delays
):
    client = deploy_reviews(tmp_path / "d", policy)
    configure(client, min_reply_seconds=100)
    run, _ = offer(client, PUBLIC)
    delays, replies = [], []
    message = InlineGrid(None, 1, {}).create_message(request_content({}), message_type, 1, "")
    requests = [(message, 1, {"run-folder": run})]

    def receive():
        if not requests:
            raise EOFError
        return requests.pop()

    monkeypatch.setattr("time.sleep", delays.append)
    handle_requests(SimpleNamespace(recv=receive, send=replies.append), str(client / "state"))
    assert read_refusal(replies[0].content)
    assert delays == [pytest.approx(100, abs=20)] * num_delays


@pytest.fixture(scope="module")
def opened():
    """The files that Python opens. An audit hook cannot be removed, so it is only switched off."""
    files, is_active = [], [True]
    sys.addaudithook(lambda event, args: is_active and event == "open" and files.append(args[0]))
    yield files
    is_active.clear()


@pytest.mark.parametrize(
    "is_secure", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["plain", "masked"]
)
def test_replies_without_a_delay_open_no_private_file(is_secure, opened, tmp_path, monkeypatch):
    allowed = "allow = ['defaults', 'votes', 'validation', 'student_evaluation']"
    root = hospitals.deploy(tmp_path, f"epsilon = 20\n{allowed}\n")
    for name in hospitals.NAMES:
        configure(root / "clients" / name, min_reply_seconds=100)
    masks = f"privacy.secure_aggregation={str(is_secure).lower()}"
    job = submit(root, "privacy.epsilon=4", "algorithm.rounds=2", "student.epochs=1", masks)
    app, delays, prompt, delayed = jobs.app, [], {}, {}

    def serve(message, context):
        state = Path(context.node_config["data-dir"])
        delays.clear()
        opened.clear()
        with coarse_reply_time(state, context.run_config["run-folder"], message):
            reply = app(message, context)
        fields = message.content.config_records[REQUEST]
        request = fields.get("input", message.metadata.message_type)
        files = (Path(file) for file in opened if isinstance(file, str | Path))
        own = {f.relative_to(state.parent) for f in files if f.is_relative_to(state.parent)}
        private = {f.name for f in own if is_private(f)}
        (delayed if delays else prompt).setdefault(request, set()).update(private)
        return reply

    def is_private(file):
        in_private_dir = not {"cache", "teachers"}.isdisjoint(file.parts)
        return in_private_dir or file.stem in ("private", "train", "test", "student")

    monkeypatch.setattr(jobs, "app", serve)
    monkeypatch.setattr(reply_times, "time", SimpleNamespace(monotonic=float, sleep=delays.append))
    assert jobs.run_job(root, job).done
    assert {"model", "columns"} <= prompt.keys()
    assert ("query.secagg_unmask" in prompt) == is_secure
    assert not any(prompt.values())
    assert prompt.keys().isdisjoint(delayed)
    assert "private.jsonl" in delayed[STEP] and "test.jsonl" in delayed["final_student"]


@pytest.mark.parametrize(
    ("policy", "override", "is_allowed"),
    [
        ("epsilon = 1\n", "privacy.epsilon=1", True),
        (DP_SGD, "labels.keep=['good', 'other']", False),
        ("", "student.epochs=1", True),
    ],
)
def test_automatic_approval_takes_effect_after_a_delay_under_dp(
    tmp_path, monkeypatch, policy, override, is_allowed
):
    client = deploy_reviews(root := tmp_path / "d", f"{policy}approval.automatic = true")
    configure(client, min_reply_seconds=100)
    job, waits = submit(root, override), []

    def sleep(seconds):
        waits.append((seconds, is_approved(client / "state", job.id)))

    monkeypatch.setattr("time.sleep", sleep)
    assert receive_job(client, job.to_bytes()) == is_allowed
    assert waits == [(pytest.approx(50, abs=50), False)] * bool(policy)
