"""A job survives full disks and kills at every stage, and charges nobody twice."""

import re
from collections import Counter

import pytest

from fedkd._utils.files import read_json
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.ledger_comparison import compare_ledgers
from fedkd.generators import TableKind
from fedkd.models.safe_load import weights_hash
from tests.algorithms.anchored.skewed_federation import held_out_losses
from tests.app.deploy.outages import JOBS, Federation
from tests.errors import events

pytestmark = pytest.mark.slow
# Later rounds repeat the requests of the first, and "dp" covers all steps of a secure sum.
FIRST_ROUND = "(?<!-[23])$"
STAGES = {
    "plain": FIRST_ROUND,
    "secure": f"^(send|masked|unmask).*{FIRST_ROUND}",
    "dp": "",
    "dp-rounds": "-[12]$",
    "secure-dp-rounds": "^(send|masked|unmask).*-[12]$",
}
KINDS = [pytest.param(k, marks=pytest.mark.soak) if k == "secure-dp-rounds" else k for k in JOBS]


def releases(federation, name):
    """Return the kind and cost of each release or charge in a client's ledger."""
    entries = read_ledger(federation.state(name) / "ledger.jsonl")
    # A secure sum is named after the fingerprint of its public set, which DP noise changes.
    return [
        (e["request"].partition("-")[0], e["event"]) for e in entries if e["arrays"] or e["event"]
    ]


def outcome(federation):
    run = federation.run
    students = [federation.state(name) / federation.id / "0/student" for name in federation.names]
    assert {weights_hash(student) for student in students} == {weights_hash(run.root / "student")}
    return {
        "releases": [releases(federation, name) for name in federation.names],
        "tested": read_json(run.result)["client_evaluation"]["scores"].get("num_samples"),
        "card": (run.root / "student/README.md").read_text().count("\n## "),
    }


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    done = {}

    def run(kind):
        if kind not in done:
            with pytest.MonkeyPatch.context() as patch:
                done[kind] = Federation(tmp_path_factory.mktemp(kind), patch, kind)
                assert done[kind].work() == "completed"
        return done[kind]

    return run


def assert_unharmed(federation, expected, kind):
    assert federation.job.state == "completed", federation.job.detail
    assert outcome(federation) == outcome(expected)
    if "dp" not in kind:
        assert held_out_losses(federation.run) == held_out_losses(expected.run)
        assert (
            read_json(federation.run.result)["hashes"] == read_json(expected.run.result)["hashes"]
        )
    for name in federation.names:
        open_budget(federation.state(name), "")  # verifies the chain and its witness
        assert not (federation.state(name) / "refusals.jsonl").exists()
    ledgers = [federation.state(name) / "ledger.jsonl" for name in federation.names]
    assert not compare_ledgers(federation.run.root, ledgers).differences


def run_with_faults(federation, stages, faults_of):
    """In these stages, make the first writes of a file fail as ``faults_of(host, file)`` says."""
    faults = {}
    injected = Counter()

    def fault(host, file):
        if not re.search(stages, federation.stage):
            return None
        # A restarted server repeats the stages, and rewrites its other logs in each.
        stage = federation.stage if host != "server" or file.endswith("ledger.jsonl") else ""
        found = next(faults.setdefault((host, file, stage), iter(faults_of(host, file))), None)
        injected[found] += 1
        return found

    federation.fault = fault
    federation.work()
    assert min(injected["full"], injected["kill"]) >= 5


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_faults_at_every_write_of_two_clients_change_nothing(
    tmp_path, monkeypatch, undisturbed, kind
):
    expected = undisturbed(kind)
    federation = Federation(tmp_path, monkeypatch, kind)
    faults = {"b": ["full"], "c": ["kill"]}
    run_with_faults(federation, STAGES[kind], lambda host, file: faults.get(host, []))
    assert_unharmed(federation, expected, kind)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("every_write", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_server_faults_at_every_stage_change_nothing(
    tmp_path, monkeypatch, undisturbed, kind, every_write
):
    """A fault at the ledger loses a reply for which the client has already been charged."""
    expected = undisturbed(kind)
    federation = Federation(tmp_path, monkeypatch, kind)

    files = "" if every_write else "ledger|safetensors|DONE"

    def faults_of(host, file):
        is_another_clients = re.search("/[acd][/.]", file)
        is_target = host == "server" and re.search(files, file) and not is_another_clients
        return ["full", "kill"] if is_target else []

    run_with_faults(federation, "" if every_write else STAGES[kind], faults_of)
    assert_unharmed(federation, expected, kind)


@pytest.mark.slow
def test_rounds_wait_for_a_quorum_whose_disks_stay_full(tmp_path, monkeypatch, undisturbed):
    expected = undisturbed("secure")
    federation = Federation(tmp_path, monkeypatch, "secure", timeout=1)
    full = set()
    federation.fault = lambda host, file: "full" if host in full else None
    federation.at_stage("masked/anchored_teacher-1", lambda: full.update("bc"))
    assert federation.work(steps=4) == "waiting"
    full.add("server")  # It cannot even record its failures.
    assert federation.work(steps=8) == "waiting"
    full.clear()
    federation.work()
    assert_unharmed(federation, expected, "secure")


@pytest.mark.parametrize("fault", ["offline", "full"])
def test_client_that_never_returns_only_ends_the_secure_rounds(tmp_path, monkeypatch, fault):
    federation = Federation(tmp_path, monkeypatch, "secure", timeout=1)
    gone = federation.offline if fault == "offline" else set()
    federation.fault = lambda host, file: "full" if host in gone else None
    federation.at_stage("keys/anchored_teacher-1", lambda: gone.add("b"))
    assert federation.work(steps=2) == "completed"
    assert events(federation.run, code="rounds_interrupted")
    assert (federation.state("a") / federation.id / "0/student").is_dir()


def test_job_finishes_with_its_best_student_if_the_quorum_never_returns(tmp_path, monkeypatch):
    federation = Federation(tmp_path, monkeypatch, "secure")
    federation.at_stage("keys/anchored_teacher-1", lambda: federation.offline.update("bc"))
    assert federation.work(steps=20) == "waiting"
    federation.sleep(24 * 3600)
    assert federation.work(steps=2) == "completed"
    assert events(federation.run, code="rounds_interrupted", num_rounds=0)


def test_client_that_misses_the_first_round_under_dp_joins_the_next(tmp_path, monkeypatch):
    federation = Federation(tmp_path, monkeypatch, "dp-rounds", timeout=1)

    def disconnect(name, request):
        federation.offline = {"b"} if re.fullmatch("send.*-1", federation.stage) else set()

    federation.on_request = disconnect
    assert federation.work(steps=2) == "completed"
    assert len(releases(federation, "b")) == len(releases(federation, "a")) - 1


def test_paid_statistics_keep_their_plan_if_a_client_arrives_during_a_restart(
    tmp_path, monkeypatch
):
    """The plan depends on the total size, and the clients refuse a second one."""
    monkeypatch.setattr(
        TableKind,
        "from_facts",
        lambda facts: TableKind(2, facts.schema, facts.num_samples // 100, 0),
    )
    federation = Federation(tmp_path, monkeypatch, "dp-rounds", timeout=1)
    federation.offline.add("d")

    def fault(host, file):
        if federation.offline and file.endswith("table_statistics.npz"):
            federation.offline.clear()
            return "kill"
        return None

    federation.fault = fault
    federation.queue.resume(federation.job, federation.names, start=True)
    assert federation.work(steps=8) == "completed", federation.job.detail
    assert not federation.offline
