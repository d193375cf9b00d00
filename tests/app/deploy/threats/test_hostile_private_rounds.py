"""A coordinator crafts the scores of rounds under DP, or gives the clients different ones."""

import itertools
import json
import shutil
from pathlib import Path

import dp_accounting
import numpy as np
import pytest
import torch

from clients.client import load_client
from clients.public_sets import accept_generator, public_fingerprint
from clients.student_evaluation import load_test_data
from fedkd.algorithms.votes import STATISTICS_SHARE
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.attacks.scoring import evaluate_attack
from fedkd.data.types.storage import fingerprint
from fedkd.errors import DeployError
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.secure_aggregation.terms import session_name
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.protocol.release import ARRAYS
from fedkd.federation.releases.drawn_queries import Template
from fedkd.generators import TableKind
from fedkd.models import parse_model
from fedkd.votes.query_weights import query_weights
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import ask
from tests.app.deploy.jobs import approve, submit
from tests.app.deploy.reviews import configure
from tests.app.deploy.sequences import SECURE, Session
from tests.errors import raises
from tests.federation.step_requests import (
    FINAL_STUDENT,
    SEND,
    STEP,
    StepRequest,
    array_fields,
    iter_student_chunks,
)
from tests.patients import patients

POLICY = "epsilon = 20\nallow = ['defaults', 'votes', 'validation', 'student_evaluation']\n"
# Rows of an odd width differ in their alignment, and thus in how BLAS rounds their products.
JOB = ("privacy.epsilon=4", "algorithm.rounds=2", "student.hidden_sizes=[13]")
NUM_TRIALS = 40
STATISTICS = {"moments": 0, "num_bins": 4}


@torch.no_grad()
def amplify_rounding(head, seed):
    """Search for logits that are pure rounding error, with opposite signs in adjacent rows."""
    head.hidden[0].weight.zero_()
    head.hidden[0].bias.fill_(1)
    rng = np.random.default_rng(seed)
    for _ in range(500):
        terms = 2**33 * rng.normal(size=6)
        head.out.weight[1] = torch.from_numpy(rng.permutation([*terms, *-terms, 0]))
        predicted = head.out(torch.ones(256, 13)).argmax(dim=1)
        if predicted.diff().all():
            break


class Coordinator:
    """Runs single steps of a job that the hospitals in ``names`` have approved."""

    def __init__(self, root, job, names):
        self.root = root
        self.job = job
        self.names = names
        self.template = Template.of(job.public[0].transfer)

    @classmethod
    def start(cls, root, names, *overrides):
        job = submit(root, *JOB, *overrides)
        for name in names:
            approve(root / "clients" / name, job)
        server = cls(root, job, names)
        server.collect("table_statistics", STATISTICS, STATISTICS_SHARE)
        return server

    def client(self, name):
        return load_client(self.root / "clients" / name / "state" / self.job.id / "0")

    def ask(self, name, message_type, index, **fields):
        folder = self.root / "clients" / name
        reply = ask(folder, self.job.runs[0], message_type, **fields | {"round_number": index})
        assert not read_refusal(reply)
        return reply

    def collect(self, statistic, parameters, share, index=0, **settings):
        fields = parameters | {"step": statistic, "budget_share": share}
        if self.client("a").config.secure_aggregation:
            settings |= {key: fingerprint([json.dumps(value)]) for key, value in parameters.items()}
            settings["noise_multiplier"] = 100
            return self.upload(statistic, self.template.id, index, settings, **fields)
        for name in self.names:
            self.ask(name, STEP, index, transfer_id=self.template.id, **fields)
        return {}

    def upload(self, subject, public_id, index, settings, **fields):
        """Return the key in the refusal of each client that sends no masked values."""
        name = session_name(subject, public_id, index)
        session = Session(self.root, self.job, self.names, session=name, settings=settings)
        session.set_up().upload(**fields | {"round_number": index, "transfer_id": public_id})
        return {name: refusal.key for name, refusal in session.refusals.items()}

    def send_generator(self, name, class_size=1):
        client = self.client(name)
        kind = TableKind(2, self.template.schema, **STATISTICS)
        parameters = {key: np.ones(shape) for key, shape in kind.parameter_shapes.items()}
        parameters["class_counts"] *= class_size
        accept_generator(client.folder, client.config, kind.build(parameters).to_bytes())
        return public_fingerprint(client.folder, client.config, "transfer")

    def send_scores(self, name, index, seed=0, class_size=1, sign=1):
        """Send huge scores that cancel up to rounding; return the request for the votes on them."""
        queries = self.send_generator(name, class_size)
        samples = self.client(name).public_inputs("transfer")
        basis = query_weights(samples, len(samples)).basis
        scores = sign * 1e15 * np.random.default_rng(seed).normal(size=(len(basis), 2))
        fields = array_fields("model", index, scores - basis @ (basis.T @ scores))
        self.ask(name, SEND, index, **fields)
        columns = self.send_columns(name, index)
        return StepRequest("votes", index, queries, [fields["sha256"], columns])

    def send_columns(self, name, index):
        """Send weights of the columns that are far too large, and return their hash."""
        fields = array_fields("columns", index, np.full(len(self.template.schema.fields), 1e300))
        self.ask(name, SEND, index, **fields)
        return fields["sha256"]

    def send_student(self, name, seed=0):
        client = self.client(name)
        model = parse_model(client.config.student, "student")
        student = model.build(2, seed=seed, public_inputs=client.public_inputs("transfer"))
        amplify_rounding(student.module, seed)
        student.save(folder := self.root / "student", client.config.class_names)
        (chunk,) = iter_student_chunks(folder, 2**24)
        self.ask(name, SEND, 0, **FINAL_STUDENT, **chunk)
        return chunk["sha256"]


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    root = hospitals.deploy(tmp_path_factory.mktemp("secure"), POLICY)
    return Coordinator.start(root, "abc", SECURE)


@pytest.fixture
def server(secure, tmp_path):
    root = Path(shutil.copytree(secure.root, tmp_path / "d", symlinks=True))
    return Coordinator(root, secure.job, secure.names)


@pytest.mark.slow
def test_votes_on_other_scores_or_queries_are_in_no_sum(server):
    """Scores could silence a client, so that the sum would show only the others."""
    server.send_scores("c", 1, class_size=2)
    server.send_scores("b", 1, seed=1)
    request = server.send_scores("a", 1)
    settings = request.settings | {"noise_multiplier": 100}
    refused = server.upload("votes", request.transfer_id, 1, settings, **request.fields)
    assert refused == {"b": "inputs", "c": "transfer_id"}


@pytest.mark.slow
@pytest.mark.parametrize("num_records", [1, 21], ids=["record", "person"])
def test_amplified_rounding_stays_within_the_sensitivity(tmp_path, monkeypatch, num_records):
    """Hospital b lacks the first patient of a, so all its other rows have moved."""
    root = hospitals.deploy(tmp_path, POLICY)
    rows = patients(200).assign(outcome=["ill", "well"] * 100)
    data = {"path": "train.csv", "test": "test.csv", "input_type": "table", "num_samples": 200}
    data |= {"label_column": "outcome", "class_names": ["ill", "well"]}
    if num_records > 1:
        rows.iloc[:num_records] = rows.iloc[[0] * num_records]  # Equal votes add up the most.
        rows["person"] = np.maximum(rows.index, num_records - 1)
        data |= {"group_column": "person", "num_people": 180}
    for name, start in (("a", 0), ("b", num_records)):
        configure(root / "clients" / name, data=data)
        for file in ("train.csv", "test.csv"):
            rows[start:].to_csv(root / "clients" / name / file, index=False)
    server = Coordinator.start(root, "ab")
    exact = []

    def record(share, values, stream):
        exact.append(values / share.sensitivity)
        return values

    monkeypatch.setattr(NoiseShare, "add_to", record)
    for name in "ab":
        # Scores that predict the patient's label exactly get no vote, so both signs are tried.
        for index, sign in enumerate((1, -1), 1):
            server.ask(name, STEP, index, **server.send_scores(name, index, sign=sign).fields)
        server.send_student(name)
    assert 0.9 < np.linalg.norm(np.subtract(exact[:2], exact[2:]), axis=1).max() <= 1
    # The student ignores its input, so only a row's position could change its test prediction.
    num_distinct = len(
        np.unique(load_test_data(server.client("a")).samples.columns["predictions"], axis=0)
    )
    assert num_distinct == 1


def test_second_approval_counts_what_the_job_can_still_spend(tmp_path):
    server = Coordinator.start(hospitals.deploy(tmp_path, POLICY), "a")
    folder = server.root / "clients/a"
    assert JobPlan(folder, server.job).epsilon == pytest.approx(4, rel=1e-3)
    shutil.rmtree(server.client("a").folder)  # The job could now start over.
    with raises(DeployError, code="deleted_job"):
        JobPlan(folder, server.job)


def released_values(approved, name, root):
    """Return a new copy of a hospital's replies to the statistics and to both rounds."""
    shutil.copytree(approved.root / "clients" / name, root / "clients" / name, symlinks=True)
    server = Coordinator(root, approved.job, name)
    fields = STATISTICS | {"step": "table_statistics", "budget_share": STATISTICS_SHARE}
    replies = [server.ask(name, STEP, 0, transfer_id=server.template.id, **fields)]
    queries = server.send_generator(name)
    for index in (1, 2):  # At equal scores, every residual is clipped.
        scores = array_fields("model", index, np.zeros((50, 2)))
        server.ask(name, SEND, index, **scores)
        hashes = [scores["sha256"], server.send_columns(name, index)]
        request = StepRequest("votes", index, queries, hashes)
        replies.append(server.ask(name, STEP, index, **request.fields))
    return [np.hstack([a.numpy().ravel() for a in reply[ARRAYS].values()]) for reply in replies]


@pytest.mark.slow
def test_canary_in_real_replies_refutes_epsilon_only_without_noise(tmp_path, monkeypatch):
    """Hospital a has one patient more than b, and the attacker knows all the others."""
    root = hospitals.deploy(tmp_path, POLICY)
    job = submit(root, *JOB, "privacy.epsilon=1", "data.transfer.max_samples=50")
    for name, size in (("a", 31), ("b", 30)):
        patients(31)[:size].to_csv(root / "clients" / name / "train.csv", index=False)
        approve(root / "clients" / name, job)
    server = Coordinator(root, job, "ab")
    copies = (tmp_path / str(index) for index in itertools.count())

    def observe():
        """Return each release, shape (2, NUM_TRIALS, num_values)."""
        names = "a" * NUM_TRIALS + "b" * NUM_TRIALS
        trials = [released_values(server, name, next(copies)) for name in names]
        return [np.reshape(values, (2, NUM_TRIALS, -1)) for values in zip(*trials, strict=True)]

    noisy = observe()
    monkeypatch.setattr(NoiseShare, "add_to", lambda share, values, stream: values)
    exact = observe()
    stddevs = np.hstack([[np.std(n - e)] * e.shape[2] for n, e in zip(noisy, exact, strict=True)])
    canary = np.hstack([values[0, 0] - values[1, 0] for values in exact]) / stddevs

    def audit(releases):
        likelihood_ratios = np.dstack(releases) / stddevs @ canary
        return evaluate_attack(*likelihood_ratios, delta=1e-5, seed=0).epsilon_lower_adjusted

    # So few trials prove little with noise. Its measured size gives the optimal attack's epsilon.
    measured = dp_accounting.get_epsilon_gaussian(1 / np.linalg.norm(canary), 1e-5)
    assert audit(noisy) < 1 < audit(exact)
    assert 0.85 < measured < 1.03
