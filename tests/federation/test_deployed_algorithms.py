"""Deployed clients approve a custom algorithm's steps, and serve a hostile server nothing else."""

import hashlib
import os
import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

import fedkd
from clients.client import Client, load_client
from fedkd._utils import user_code
from fedkd._utils.files import read_arrays
from fedkd._utils.plugins import load_plugins
from fedkd.algorithms import ALGORITHMS
from fedkd.app.deploy.approval.decisions import check_client
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.deploy.demo import run_demo
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import read_scenario
from fedkd.data.types.storage import fingerprint
from fedkd.errors import (
    DataError,
    DeployError,
    PolicyError,
    QuorumError,
    ReleaseError,
    ScenarioError,
)
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.protocol.input_encoding import iter_chunks, pack_shapes
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.protocol.release import ARRAYS
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result
from server.runtime import GridFederation
from tests.app.deploy.coordinator import ask, forge
from tests.app.deploy.federation import set_policy
from tests.app.deploy.fetching import download
from tests.app.deploy.hospitals import NAMES, deploy
from tests.app.deploy.jobs import approve, details, review, run_job, server_run, submit
from tests.app.deploy.outages import CONSENT, SMALL
from tests.app.deploy.sequences import Session
from tests.errors import assert_refused, codes, events, raises
from tests.federation.step_requests import FINAL_STUDENT, SEND, StepRequest
from tests.federation.toy import toy, write_my_fd
from tests.patients import patients

SCENARIO = """
name = "toy"
clients.count = 4
algorithm.name = "add"
run.max_retries = 0
data = { schema = "schema.json", input_type = "table", label_column = "outcome" }
"""
STEPS = [
    "add.add",
    "count.count",
    "codistill-once.vote",
    "codistill-once.learn",
    "weigh-locally.weigh",
    "read-statistic.add",
]
EXACT = f"allow = {['defaults', 'exact_statistics', *STEPS]}\n"
NOISY = "allow = ['defaults', 'count.count']\n"
SECURE = "privacy.secure_aggregation=true"
COUNT = ("algorithm.name=count", "privacy.epsilon=2")
BRIEF = ("algorithm.epochs=1", "teacher.max_steps=5", "student.max_steps=5")


@pytest.fixture
def root(tmp_path):
    load_plugins(toy(tmp_path)["plugins"])
    root = deploy(tmp_path, EXACT, size=40)
    (root / "server/scenario.toml").write_text(SCENARIO)
    return root


class Server:
    """Sends raw requests to client "a", which has approved a new job."""

    def __init__(self, root, *overrides):
        self.client = root / "clients/a"
        self.job = submit(root, *overrides)
        self.queries = Template.of(self.job.public[0].transfer).id
        self.hashes = {}
        approve(self.client, self.job)

    @property
    def ledger(self):
        return open_budget(self.client / "state", "").ledger

    @property
    def spent(self):
        return compute_epsilon(self.ledger.events, 1e-5)

    def ask(self, message_type, **fields):
        fields["transfer_id"] = self.queries
        return ask(self.client, self.job.runs[0], message_type, **fields)

    def send(self, index, *values):
        data = np.array(values, "<f8").tobytes()
        (chunk,) = iter_chunks(data, 1000)
        reply = self.ask("train.send", input="term", input_round=index, **chunk)
        if not read_refusal(reply):
            self.hashes[index] = [hashlib.sha256(data).hexdigest()]
        return reply

    def step(self, index, name="add", **fields):
        digest = fingerprint([name, str(index), self.queries, "0", *self.hashes.get(index, ())])
        return self.ask("train.step", step=name, round_number=index, inputs=digest, **fields)


def value(reply):
    assert not read_refusal(reply)
    return reply[ARRAYS]["x"].numpy()[0]


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [(), COUNT, (*COUNT, SECURE)])
@pytest.mark.whole_run
def test_requests_outside_the_schedule_are_refused_and_charge_nothing(root, overrides):
    server = Server(root, *overrides)
    name = "count" if overrides else "add"
    assert_refused(server.step(1, "other"), ReleaseError, key="step")
    assert_refused(server.step(4, name), ReleaseError, key="round")
    assert_refused(server.send(3, 1), ReleaseError, key="round")
    assert_refused(server.ask(SEND, **FINAL_STUDENT), ReleaseError, key="round")
    for other in ("class_sums", "train", "predict_transfer", "evaluate"):
        assert_refused(server.ask(other), ReleaseError, key="step")
    if SECURE in overrides:
        assert_refused(server.step(1, name), ReleaseError, key="query")
    assert (server.spent, server.ledger.samples_released) == (0, 0)


@pytest.mark.whole_run
def test_only_the_first_valid_input_is_accepted(root):
    server = Server(root)
    assert_refused(server.step(1), ReleaseError, key="term")
    assert_refused(server.send(1, np.nan), ReleaseError, code="not_finite")
    assert_refused(server.send(1, 1, 2), ReleaseError, key="size")
    server.send(1, 5)
    assert_refused(server.send(1, 6), PolicyError, key="term")
    assert value(server.step(1)) == value(server.step(1)) == 5
    assert server.ledger.samples_released == 1


@pytest.mark.whole_run
def test_exact_clipped_sums_are_computed_once(root):
    server = Server(root, "algorithm.name=count", "algorithm.remembers=true")  # never the same
    first, second = (server.step(1, "count")[ARRAYS]["x"].numpy() for _ in range(2))
    assert np.array_equal(first, second)
    assert server.ledger.samples_released == 1


@pytest.mark.slow
def test_total_size_that_no_peer_signs_cannot_reach_a_secure_sum(root):
    job = Server(root, "algorithm.name=weigh-locally").job
    with raises(PolicyError, key="privacy.secure_aggregation"):
        approve(root / "clients/a", forge(job, privacy={"secure_aggregation": True}))


@pytest.mark.slow
@pytest.mark.parametrize("is_secure", [False, True])
def test_client_with_masks_takes_no_input_of_its_own(root, is_secure):
    set_policy(root / "clients/a", "allow = ['echo.echo', 'echo.greet']")
    server = Server(root, "algorithm.name=echo")
    with raises(PolicyError, key="privacy.secure_aggregation"):
        approve(server.client, forge(server.job, privacy={"secure_aggregation": True}))
    client = load_client(server.client / "state" / server.job.id / "0")
    replace(client.config, secure_aggregation=is_secure).write(client.folder)  # as if approved
    (chunk,) = iter_chunks(pack_shapes({"x": (1,)}) + np.array([3.0]).tobytes(), 1000)
    server.hashes[2] = [""]
    assert read_refusal(server.step(2, "echo"))
    sent = server.ask(SEND, input="term", input_round=2, **chunk)
    if is_secure:
        assert_refused(sent, PolicyError, key="input")
        assert_refused(server.step(2, "echo"), PolicyError, key="privacy.secure_aggregation")
    else:
        assert value(server.step(2, "echo")) == 3


@pytest.mark.slow
@pytest.mark.whole_run
def test_server_cannot_predict_the_random_numbers_of_a_deployed_step(root, monkeypatch):
    monkeypatch.setattr(
        ALGORITHMS.find("add"), "add", lambda *_, term: {"x": 40 * torch.rand(1).numpy()}
    )
    draws = set()
    for job in ("random-1", "random-2"):  # with the same seed, client, step and round
        server = Server(root, f"algorithm.mistake={job}")
        server.send(1, 1)
        draws.add(value(server.step(1)))
    assert len(draws) == 2


@pytest.mark.slow
@pytest.mark.whole_run
def test_skipped_stateful_step_cannot_be_taken_later(root):
    server = Server(root)
    server.send(1, 1)
    server.send(2, 2)
    assert value(server.step(2)) == 2
    assert_refused(server.step(1), PolicyError, code="out_of_order")


@pytest.mark.whole_run
def test_interrupted_step_reveals_nothing_and_starts_from_the_same_state(root, monkeypatch):
    server = Server(root)
    server.send(1, 1)
    server.send(2, 2)
    server.step(1)
    monkeypatch.setenv("TOY_FAILS", "1")
    assert_refused(server.step(2), DataError, code="withheld", detail=None)
    monkeypatch.delenv("TOY_FAILS")
    assert [value(server.step(index)) for index in (2, 1)] == [3, 1]


@pytest.mark.slow
@pytest.mark.whole_run
def test_retries_of_a_failing_step_pause_only_that_step(root, monkeypatch):
    server = Server(root)
    server.send(1, 1)
    monkeypatch.setenv("TOY_FAILS", "1")
    codes = [read_refusal(server.step(1)).code for _ in range(101)]
    assert not read_refusal(server.send(2, 2))
    assert codes == ["withheld"] * 10 + ["too_many_refusals"] * 91
    monkeypatch.delenv("TOY_FAILS")
    check_client(server.client)
    assert value(server.step(1)) == 1


@pytest.mark.slow
@pytest.mark.whole_run
def test_each_failing_step_counts_once_toward_a_pause(root, monkeypatch):
    monkeypatch.setattr("clients.refusals.MAX_REDACTED_REFUSALS", 2)
    monkeypatch.setenv("TOY_FAILS", "1")
    server = Server(root)
    for index in (1, 1, 1, 2):
        server.send(index, 1)
        assert_refused(server.step(index), DataError, code="withheld")
    assert_refused(server.ask("query.describe"), PolicyError, code="too_many_refusals")


@pytest.mark.slow
def test_client_derives_its_schedule_once(root):
    server = Server(root)
    client = load_client(server.client / "state" / server.job.id / "0")
    assert client.schedule is client.schedule


@pytest.fixture
def client_without_steps(monkeypatch):
    honest = Client.describe

    def describe(client):
        return honest(client) | ({"steps": ""} if client.config.name == "d" else {})

    monkeypatch.setattr(Client, "describe", describe)


@pytest.mark.slow
@pytest.mark.usefixtures("client_without_steps")
def test_client_that_describes_no_steps_is_left_out_of_secure_sums(root):
    run = run_job(root, submit(root, SECURE))
    assert read_arrays(run.arrays)["totals"].tolist() == [3, 9]
    assert events(run, code="declined_steps", clients=["d"])


@pytest.mark.slow
@pytest.mark.usefixtures("client_without_steps")
def test_client_in_an_earlier_exact_sum_is_named_but_never_left_out(root):
    job = submit(root, SECURE, "algorithm.name=codistill-once", "data.transfer.max_samples=60")
    with raises(QuorumError):
        run_job(root, job)
    assert events(server_run(root, job), code="declined_steps", clients=["d"])


@pytest.mark.slow
@pytest.mark.usefixtures("client_without_steps")
def test_client_that_describes_no_steps_cannot_prevent_a_student(tmp_path):
    root = deploy(tmp_path, CONSENT)
    run = run_job(root, submit(root, *SMALL, SECURE, "algorithm.rounds=2"))
    assert run.done and events(run, code="declined_steps", clients=["d"])


@pytest.mark.slow
def test_client_with_another_history_than_the_signed_one_does_not_mask(root, monkeypatch):
    honest = GridFederation.sum

    def deny_earlier_steps(self, *arguments):
        self._history.clear()
        return honest(self, *arguments)

    monkeypatch.setattr(GridFederation, "sum", deny_earlier_steps)
    job = submit(root, SECURE)
    with raises(QuorumError):
        run_job(root, job)
    run = server_run(root, job)
    assert len(events(run, key="history")) == 4
    assert sum(entry["kind"] == "add" for entry in run.records("ledger")) == 4  # the first round


def approved_job(root, with_dp):
    for name in with_dp:
        set_policy(root / "clients" / name, NOISY + "epsilon = 8\nmax_unmasked_epsilon = 40")
    job = submit(root, COUNT[0], SECURE)
    for name in NAMES:
        approve(root / "clients" / name, job)
    return job


def upload(root, job, index, noise):
    step = StepRequest("count", index, Template.of(job.public[0].transfer).id)
    settings = step.settings | {"noise_multiplier": noise}
    session = Session(root, job, NAMES, session=step.session, settings=settings)
    session.set_up().upload(**step.fields)
    return session


@pytest.mark.slow
@pytest.mark.parametrize("with_dp", ["", "abcd"])
def test_job_whose_directory_was_deleted_cannot_start_over(root, with_dp):
    """Its sums could be unmasked for other survivors, and the stored noise would cancel."""
    job = approved_job(root, with_dp)
    noise = 9.0 * bool(with_dp)
    assert upload(root, job, 1, noise).unmask("abcd") == [*"abcd"]
    for name in "abc":
        client = root / "clients" / name
        shutil.rmtree(client / "state" / job.id)
        with raises(DeployError, code="deleted_job"):
            approve(client, job)
    assert not upload(root, job, 1, noise).active


@pytest.mark.slow
def test_client_with_dp_cannot_help_to_unmask_a_second_group_of_exact_clients(root):
    job = approved_job(root, "d")
    first = upload(root, job, 1, 0.0)
    assert first.refusals["d"].key == "noise_multiplier"
    assert first.unmask("abc") == [*"abc"]
    for index, noise in ((2, 0.0), (3, 9.0)):
        second = upload(root, job, index, noise)
        second.active = [*NAMES]
        assert not second.unmask("abd")
        assert [second.refusals[name].key for name in "ab"] == ["members"] * 2


@pytest.mark.slow
def test_exact_clients_add_their_share_of_the_noise_that_a_peer_relies_on(root):
    arrays = read_arrays(run_job(root, approved_job(root, "d")).arrays)
    assert arrays["stddev"] > 1
    assert arrays["x"][:, 1:].std() == pytest.approx(arrays["stddev"], rel=0.05)


@pytest.mark.slow
def test_statistics_are_steps_of_the_same_schedule_on_both_sides(root):
    overrides = ["algorithm.name=read-statistic", "data.transfer.max_samples=60"]
    job = submit(root, *overrides)
    run = run_job(root, job)
    stored = read_arrays(run.statistic("table_statistics"))
    assert np.array_equal(read_arrays(run.arrays)["sums"], stored["sums"])
    client = load_client(root / "clients/a/state" / job.id / "0")
    plan = JobPlan(root / "clients/a", job).scenario.plan
    planned = plan.full_schedule(client.policy, client.config.class_names, job.public[0].transfer)
    assert list(planned.kinds) == list(client.full_schedule.kinds) == ["table_statistics", "add"]


@pytest.mark.slow
def test_review_and_check_list_the_steps_and_their_risk(root):
    lines = review(root / "clients/a")
    assert details(lines, "release", "kind") == {"describe", "add"}
    assert any("a toy sum" in line for line in lines)
    assert "membership_exposed" in codes(lines)
    scenario = read_scenario(root / "server/scenario.toml", ["run.backend=remote"])
    assert "a toy sum" in str(make_plan(scenario))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "overrides", "key"),
    [
        ("", (), "allow.add.add"),
        ("allow = ['defaults', 'exact_statistics', 'count.count']", (), "allow.add.add"),
        ("allow = ['add.addd']", (), "allow"),
        ("epsilon = 5", COUNT, "allow.count.count"),
        ("epsilon = 5", (), "privacy.mechanism"),
        (EXACT + "statistics = []", (), "statistics"),
        (NOISY + "epsilon = 5\nstatistics = [{ name = 'class_sums' }]", COUNT, "statistics"),
        ("allow = ['predictions']", (), "allow.add.add"),
    ],
)
def test_job_that_the_policy_rules_out_is_refused_at_approval(root, policy, overrides, key):
    set_policy(root / "clients/a", policy)
    with raises(PolicyError, key=key):
        Server(root, *overrides)


def test_job_needs_an_installed_algorithm_and_cannot_bring_one(root):
    file = root / "evil.py"
    file.write_text("raise SystemExit")
    job = forge(submit(root), algorithm={"name": "evil"}, plugins=[str(file)])
    with raises(ScenarioError, key="algorithm.name", value="evil", mentions="client.toml"):
        approve(root / "clients/a", job)


def test_server_refuses_a_job_whose_own_settings_rule_out_a_step(root):
    with raises(PolicyError, key="privacy.mechanism"):
        submit(root, "privacy.epsilon=1")


@pytest.mark.slow
def test_forecast_holds_for_new_approvals_and_second_jobs(root):
    set_policy(root / "clients/a", NOISY + "epsilon = 2.5")
    server = Server(root, *COUNT)
    forecast = JobPlan(server.client, server.job).epsilon
    assert forecast == pytest.approx(2, rel=1e-3)
    for index in (1, 2, 3):
        first = value(server.step(index, "count"))
        assert JobPlan(server.client, server.job).epsilon == pytest.approx(forecast)
        approve(server.client, server.job)
        assert value(server.step(index, "count", budget_share=1.0)) == first
    assert server.spent == pytest.approx(forecast)
    second = Server(root, *COUNT)
    forecast = JobPlan(second.client, second.job).epsilon
    for index in (1, 2, 3):
        value(second.step(index, "count"))
    assert second.spent == pytest.approx(forecast)
    assert 2.49 < second.spent <= 2.5


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [COUNT[:1], (*COUNT, SECURE, "seeds=[0, 1]")])
def test_job_spends_its_forecast_even_if_only_the_client_asks_for_dp(root, overrides):
    set_policy(root / "clients/a", NOISY + "epsilon = 4\nmax_unmasked_epsilon = 20")
    server = Server(root, *overrides)
    forecast = JobPlan(server.client, server.job).epsilon
    for seed in server.job.runs:
        run_job(root, server.job, seed)
    assert server.spent == pytest.approx(forecast, rel=1e-3)
    assert forecast == pytest.approx(2, rel=1e-3)


@pytest.mark.slow
def test_clients_keep_their_models_and_there_is_no_student_to_fetch(root):
    job = submit(root, "algorithm.name=codistill-once", "data.transfer.max_samples=60")
    run = run_job(root, job)
    model = fedkd.load_student(root / "clients/a/state" / job.id / "0/model")
    assert model.predict_proba(patients(5, 0)).shape == (5, 2)
    assert not (run.client_scores.exists() or list(run.records("history"))), "nothing scores them"
    result = read_result(run)
    np.testing.assert_equal(result.gradient_steps(result.row_names[0]), (np.nan, 0))
    assert not list((root / "clients").rglob("gradient_steps*")), "the counts stay private"
    with raises(DeployError, code="no_student"):
        download(root / "clients/a", run)


@pytest.mark.slow
@pytest.mark.parametrize("overrides", [(), (SECURE,)])
def test_job_sends_its_student_and_has_the_clients_evaluate_the_final_one(root, overrides):
    policy = "allow = ['defaults', 'exact_statistics', 'sharpen.label', 'student_evaluation']"
    for name in NAMES:
        set_policy(root / "clients" / name, policy)
    student = ("algorithm.name=sharpen", "method=[{name='kd'}]", "data.transfer.max_samples=200")
    job = submit(root, *student, *BRIEF, *overrides)
    run = run_job(root, job)
    result = read_result(run)
    assert result.client_evaluation and not result.has_independent_teachers
    assert result.num_rounds == 2
    for folder in (run.root / "student", root / "clients/a/state" / job.id / "0/model"):
        assert fedkd.load_student(folder).predict_proba(patients(5, 0)).shape == (5, 2)
    assert download(root / "clients/a", run)


@pytest.mark.slow
@pytest.mark.long
def test_installed_fd_runs_on_loopback_with_masks_as_in_a_simulation(tmp_path, monkeypatch):
    package = tmp_path / "site/fd-1.0.dist-info"
    package.mkdir(parents=True)
    (package / "entry_points.txt").write_text("[fedkd.algorithms]\nmy-fd = my_fd:FD\n")
    (package / "METADATA").write_text("Metadata-Version: 2.1\nName: fd\nVersion: 1.0\n")
    write_my_fd(package.parent)
    monkeypatch.syspath_prepend(package.parent)
    monkeypatch.setenv("PYTHONPATH", str(package.parent), prepend=os.pathsep)
    file = tmp_path / "fd.toml"
    file.write_text(
        f"name = 'fd'\nclients.count = 3\n{SECURE}\nalgorithm = {{ name = 'my-fd', rounds = 2 }}\n"
        "data = { source = 'generated:moods', max_samples = 300 }"
    )
    report = run_demo(tmp_path / "demo", file, print, allow_without_dp=True)
    run = RunDirectory(report.parent / "0")
    assert [list(e["arrays"]) for e in run.records("ledger") if e["arrays"]] == [["masked"]] * 6
    expected = fedkd.run(file, {"run.output_dir": tmp_path / "runs"}).arrays["class_means"]
    assert read_arrays(run.arrays)["class_means"] == pytest.approx(expected, abs=1e-3)
    assert len(list(tmp_path.glob("demo/clients/*/state/*/0/model/fedkd.json"))) == 3


@pytest.mark.slow
def test_job_names_only_a_module_factory_that_is_registered(root, monkeypatch):
    monkeypatch.setattr(user_code, "_functions", {})
    scenario = SCENARIO.replace('algorithm.name = "add"', 'method = [{ name = "cross-entropy" }]')
    (root / "server/scenario.toml").write_text(scenario)
    settings = ("student.model=module", "student.max_steps=5", "data.transfer.max_samples=100")
    settings += ("algorithm.name=one-shot", "clients.evaluate_student=false", "teacher.max_steps=5")
    with raises(ScenarioError, code="unknown_name"):
        submit(root, *settings, "student.factory=torch.nn:Identity")
    fedkd.register(lambda num_features: nn.Linear(num_features, 2), "net")
    run = run_job(root, submit(root, *settings, "student.factory=net"))
    assert type(fedkd.load_student(run.root).module_) is nn.Linear


@pytest.mark.whole_run
def test_deployed_client_syncs_a_pinned_input_to_disk(root, monkeypatch):
    server = Server(root)
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    server.send(1, 1)
    (pin,) = server.client.glob("state/*/*/inputs/1/term/term.json")
    assert pin.stat().st_ino in synced
