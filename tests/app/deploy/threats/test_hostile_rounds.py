"""A coordinator tries to single out one deployed client in the secure sums of anchored rounds."""

import json
import shutil
from pathlib import Path

import pytest

from clients.client import load_client
from fedkd.algorithms.anchored import TEACHING, VALIDATION
from fedkd.data.types.storage import fingerprint
from fedkd.errors import LedgerError, PolicyError
from fedkd.federation.privacy.ledger import open_ledger
from fedkd.federation.privacy.secure_aggregation.fixed_point import SumWeighting
from fedkd.federation.privacy.secure_aggregation.sizes import size_settings
from fedkd.federation.privacy.secure_aggregation.terms import (
    session_name,
)
from fedkd.federation.protocol.messages import read_refusal
from fedkd.models import parse_model
from fedkd.models.safe_load import weights_hash
from tests.app.deploy.coordinator import ask
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.app.deploy.sequences import SECURE, Session
from tests.errors import assert_refused
from tests.federation.step_requests import SEND, STEP, StepRequest, student_fields

NAMES = "abcd"
CONSENT = "allow = ['defaults', 'anchored_rounds', 'validation']"
SIZES = dict.fromkeys(NAMES, 50)
MODEL = {"model": "bow", "num_features": 64, "hidden_size": 4, "max_steps": 2}
ROUNDS = "algorithm={rounds=2, name='anchored'}", "student.num_features=64", "student.hidden_size=4"


class Coordinator:
    """Runs the steps of one job's rounds in any order, and for any of its clients."""

    def __init__(self, root, job):
        self.root = root
        self.job = job
        self.queries = job.public[0].transfer
        self.transfer_id = fingerprint(self.queries)

    def send_student(self, index, names=NAMES, seed=0):
        config = load_client(self.root / "clients/a/state" / self.job.id / "0").config
        model = parse_model(config.algorithm.student, "student")
        student = model.build(2, seed=seed, public_inputs=self.queries, fit_inputs=self.queries)
        student.save(folder := self.root / f"student-{seed}", config.class_names)
        fields = student_fields(folder, index)
        for name in names:
            assert not read_refusal(
                ask(self.root / "clients" / name, self.job.runs[0], SEND, **fields)
            )
        return weights_hash(folder)

    def session(self, subject, index, names, settings):
        name = session_name(subject, self.transfer_id, index)
        return Session(self.root, self.job, names, session=name, settings=settings)

    def validate(self, student):
        request = StepRequest(VALIDATION, 1, self.transfer_id, [student, student])
        session = self.session(VALIDATION, 1, NAMES, request.settings).set_up()
        session.upload(**request.fields)
        return session

    def teach(self, index, student, names=NAMES, sizes=SIZES, total=None):
        """Train teachers and have them upload. ``total`` replaces the one that ``sizes`` give."""
        total = total or sum(sizes.values())
        request = StepRequest(TEACHING, index, self.transfer_id, [student], total)
        settings = size_settings(SumWeighting(), sizes) | request.settings
        session = self.session(TEACHING, index, names, settings).set_up()
        session.upload(**request.fields)
        return session


def new_job(root):
    job = submit(root, SECURE, *ROUNDS)
    for name in NAMES:
        approve(root / "clients" / name, job)
    return job


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    root = tmp_path_factory.mktemp("rounds") / "d"
    deploy_reviews(root, CONSENT, NAMES)
    for name in NAMES:
        configure(root / "clients" / name, teacher=MODEL)
    return root, new_job(root)


@pytest.fixture
def server(template, tmp_path):
    root, job = template
    return Coordinator(Path(shutil.copytree(root, tmp_path / "d", symlinks=True)), job)


def refused_keys(session):
    return {name: refusal.key for name, refusal in session.refusals.items()}


@pytest.mark.slow
def test_client_with_another_student_is_in_no_sum(server):
    student = server.send_student(1, "abc")
    server.send_student(1, "d", seed=1)
    assert refused_keys(server.validate(student)) == {"d": "inputs"}
    assert refused_keys(server.teach(1, student)) == {"d": "inputs"}


@pytest.mark.parametrize("total", [60, 10**9])
def test_total_must_be_that_of_the_members(server, total):
    """A low total would clip the large clients' shares, and a huge one round the others away."""
    session = server.teach(1, server.send_student(1), total=total)
    assert refused_keys(session) == dict.fromkeys(NAMES, "total_samples")


def test_rounds_cannot_be_weighted_differently(server):
    """The size of a client outside the sum is known only up to the roster's cap."""
    assert server.teach(1, server.send_student(1), "abc").unmask("abc") == [*"abc"]
    session = server.teach(2, server.send_student(2), "abc", SIZES | {"d": 5000})
    assert refused_keys(session) == dict.fromkeys("abc", "total_samples")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("index", "members"), [(1, NAMES), (2, "abc")], ids=["after-validation", "between-rounds"]
)
def test_client_that_leaves_is_not_exposed_by_a_sum_without_it(server, index, members):
    student = server.send_student(1)
    assert server.validate(student).unmask(NAMES) == [*NAMES]
    session = server.teach(index, server.send_student(index, members), members)
    assert session.active == [*members]
    assert not session.unmask("abc")
    assert refused_keys(session) == dict.fromkeys("abc", "members")


def test_masks_of_a_round_serve_no_other_round_or_release(server):
    student = server.send_student(1)
    session = server.teach(1, student)
    server.send_student(2, "a")
    for request in (
        StepRequest(TEACHING, 2, server.transfer_id, [student], 200).fields,
        StepRequest(VALIDATION, 1, server.transfer_id, [student, student]).fields,
        {"round_number": 0},  # the independent teacher
        {"round_number": 0, "set": TEACHING},
    ):
        session.active = ["a"]
        assert not session.upload(**{"transfer_id": server.transfer_id} | request)
        assert refused_keys(session) == {"a": "session"}
    session.active = ["a"]
    assert not session.upload(transfer_id=server.transfer_id, round_number=1, set=TEACHING)
    assert refused_keys(session) == {"a": "round"}


def test_signed_keys_cannot_be_replayed_in_another_round_or_job(server):
    signed = server.session(TEACHING, 1, NAMES, {}).step("keys")
    other_job = Coordinator(server.root, new_job(server.root))
    for coordinator, index in ((server, 2), (other_job, 1)):
        session = coordinator.session(TEACHING, index, NAMES, {})
        keys = session.step("keys") | {"d": signed["d"]}
        assert not session.step("shares", lambda _, keys=keys: {"keys": json.dumps(keys)})
        assert set(refused_keys(session).values()) == {"keys"}


@pytest.mark.parametrize(
    ("file", "text", "error"),
    [
        ("policy.toml", f"{CONSENT}\nmax_queries = 9999", PolicyError),
        ("policy.toml", "allow = ", PolicyError),
        ("state/ledger.jsonl", "", LedgerError),
    ],
    ids=["edited policy", "invalid policy", "truncated ledger"],
)
def test_client_sends_no_reply_of_a_round_without_its_approval_or_ledger(server, file, text, error):
    student = server.send_student(1)
    assert not server.validate(student).refusals
    (server.root / "clients/a" / file).write_text(text)
    open_ledger.cache_clear()  # as after a restart
    for request in (
        StepRequest(VALIDATION, 1, server.transfer_id, [student, student]),
        StepRequest(TEACHING, 1, server.transfer_id, [student], 200),
    ):
        reply = ask(server.root / "clients/a", server.job.runs[0], STEP, **request.fields)
        assert_refused(reply, error)
