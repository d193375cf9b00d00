"""A client's checks of requests from a hostile server in anchored rounds."""

import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import RecordDict
from safetensors.numpy import load_file, save_file

from clients.client import load_client
from clients.simulation.app import app
from fedkd import algorithms
from fedkd._utils.file_hashes import hash_file
from fedkd._utils.json_lines import read_jsonl, read_rows, write_rows
from fedkd.algorithms.anchored import TEACHING, VALIDATION
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.run.run_files import prepare_run
from fedkd.calibration.validation import UNITS
from fedkd.data.types.storage import fingerprint
from fedkd.data.types.text import Texts
from fedkd.errors import BudgetError, PolicyError, ReleaseError
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.guarantee import UNPROTECTED, get_privacy_unit
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import read_refusal, request_content
from fedkd.federation.protocol.release import ARRAYS
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import parse_model
from fedkd.models.serialization import WEIGHTS_FILE
from fedkd.models.training.divergence import tolerate_divergence
from tests.clients.secagg import make_terms
from tests.end_to_end.small import small
from tests.errors import assert_refused
from tests.federation.step_requests import SEND, STEP, StepRequest, addressed, student_fields
from tests.wire import expand

MODEL = {"model": "bow", "num_features": 512, "hidden_size": 4, "max_steps": 2}
NAMES = "xqzjvk", "jwyxpu"  # They share no three letters with any other word.


class Server:
    """Sends requests of anchored rounds to the first client of a run with two such rounds."""

    def __init__(self, folder: RunDirectory) -> None:
        self.folder = folder
        self.client = load_client(folder.client(0))
        self.queries = folder.public_inputs("transfer")
        self.transfer_id = fingerprint(self.queries)
        self.students: dict[int, str] = {}  # the hash of each round's accepted student

    def ask(self, message_type: str, index: int, **fields: Any) -> RecordDict:
        grid = InlineGrid(app, 1, {"seed": 0, "run-folder": str(self.folder.root)})
        values = {"request_id": f"{message_type}/{index}", "round_number": index}
        values |= {"transfer_id": self.transfer_id, "set": "transfer", "start": 0, "stop": 50}
        (node,) = grid.get_node_ids()
        message_type, fields = addressed(message_type, fields)
        message = grid.create_message(request_content(values | fields), message_type, node, "")
        (reply,) = grid.send_and_receive([message])
        return expand(reply.content)

    def student(self, seed: int = 0, **changes: Any) -> Path:
        model = parse_model(self.client.config.algorithm.student, "student")
        names = self.client.config.class_names
        student = model.model_copy(update=changes).build(
            len(names), seed=seed, public_inputs=self.queries, fit_inputs=self.queries
        )
        student.save(folder := self.folder.root / f"student-{seed}", names)
        return folder

    def send(self, student: Path, index: int, **changes: Any) -> RecordDict:
        reply = self.ask(SEND, index, **student_fields(student, index) | changes)
        if read_refusal(reply) is None:
            self.students[index] = hash_file(student / WEIGHTS_FILE)
        return reply

    def start(self, index: int) -> str:
        """Send a valid student for a round, and return its hash."""
        student = self.student(index)
        assert read_refusal(self.send(student, index)) is None
        return hash_file(student / WEIGHTS_FILE)

    def teaching(self, index: int, total: int = 800) -> StepRequest:
        return StepRequest(TEACHING, index, self.transfer_id, [self.students.get(index, "")], total)

    def train(self, index: int, total: int = 800, **changes: Any) -> RecordDict:
        return self.ask(STEP, index, **self.teaching(index, total).fields | changes)

    def validate(self, index: int, current: str, first: str) -> RecordDict:
        request = StepRequest(VALIDATION, index, self.transfer_id, [current, first])
        return self.ask(STEP, index, stop=0, **request.fields)

    def reply(self, step: str, index: int = 1) -> RecordDict:
        """Ask for a step of a round whose student has been sent."""
        if step == TEACHING:
            return self.train(index)
        return self.validate(index, self.students[index], self.students[1])

    def require_secure_aggregation(self) -> None:
        replace(self.client.config, secure_aggregation=True).write(self.client.folder)


def ledger(server: Server) -> list[dict[str, Any]]:
    return list(read_jsonl(server.client.folder / "ledger.jsonl"))


@pytest.fixture(scope="module")
def anchored(tmp_path_factory) -> RunDirectory:
    rounds = {"rounds": 2, "name": "anchored"}
    out = tmp_path_factory.mktemp("anchored")
    return prepare_run(small(out, public=True, teacher=MODEL, student=MODEL, algorithm=rounds), 0)


@pytest.fixture
def server(anchored, tmp_path) -> Server:
    return Server(RunDirectory(shutil.copytree(anchored.root, tmp_path / "run", symlinks=True)))


def test_round_has_one_student_and_one_teacher_and_retries_get_the_same_reply(server):
    predictions = []
    for _ in range(2):
        server.start(1)
        assert read_refusal(server.train(1)) is None
        predictions.append(server.train(1)[ARRAYS]["probs"].numpy())
        assert read_refusal(server.ask("train", 0)) is None  # It must not reset the round.
        assert_refused(server.send(server.student(9), 1), PolicyError, key="student")
        assert_refused(server.train(1, total=801), PolicyError, key="total_samples")
    np.testing.assert_array_equal(*predictions)


def test_past_round_replays_its_result_without_its_student_and_accepts_no_other(server):
    first = server.start(1)
    second = server.start(2)
    probs = server.train(2)[ARRAYS]["probs"].numpy()
    assert read_refusal(server.validate(3, server.start(3), first)) is None
    inputs = server.client.folder / "inputs"
    assert {file.parts[-4] for file in inputs.rglob(WEIGHTS_FILE)} == {"1", "3"}

    assert_refused(server.send(server.student(9), 2), PolicyError, key="student")
    assert server.start(2) == second
    assert_refused(server.train(2, total=801), PolicyError, key="total_samples")
    np.testing.assert_array_equal(server.train(2)[ARRAYS]["probs"].numpy(), probs)
    assert_refused(server.validate(2, second, first), PolicyError, key="input", code="out_of_order")


@pytest.mark.parametrize("index", [-1, 0, 5, 10**9])
def test_rounds_beyond_the_count_are_refused(server, index):
    assert_refused(server.send(server.student(), index), ReleaseError, key="round")
    assert_refused(server.train(index), ReleaseError, key="round")


def test_last_student_is_validated_but_gets_no_teacher(server):
    first = server.start(1)
    assert read_refusal(server.validate(3, server.start(3), first)) is None
    assert_refused(server.train(3), ReleaseError, key="round")


def test_blend_is_accepted_for_validation_but_not_for_training(server):
    assert read_refusal(server.send(server.student(), 4)) is None
    assert_refused(server.train(4), ReleaseError, key="round")


def test_steps_out_of_order_are_refused(server):
    assert_refused(server.train(1), ReleaseError, key="student")
    second = server.start(2)
    assert_refused(server.validate(2, second, second), ReleaseError, key="student")
    assert_refused(server.train(1), ReleaseError, key="student")


@pytest.mark.parametrize("total", [0, -5])
def test_impossible_total_is_refused(server, total):
    server.start(1)
    assert_refused(server.train(1, total), ReleaseError, key="total_samples")


def test_understated_total_gives_no_more_weight_than_being_the_only_client(server):
    predictions = []
    for total in (1, server.client.num_samples):
        shutil.rmtree(server.client.folder / "steps", ignore_errors=True)
        server.start(1)
        predictions.append(server.train(1, total)[ARRAYS]["probs"].numpy())
    np.testing.assert_array_equal(*predictions)


def test_teacher_predicts_only_on_the_queries_of_its_round(server, monkeypatch):
    monkeypatch.setattr(
        "fedkd.aggregation.anchored_targets.MAX_ROUND_QUERIES", len(server.queries) - 1
    )
    monkeypatch.setattr(algorithms, "_build", algorithms._build.__wrapped__)
    server.start(1)
    server.train(1)
    size = len(server.queries)
    test_id = fingerprint(server.folder.public_inputs("test"))
    for fields, key in [
        ({"start": size - 10, "stop": size}, "row_range"),
        ({"stop": size + 1}, "row_range"),
        ({"set": "test", "transfer_id": test_id}, "transfer_id"),
    ]:
        assert_refused(server.train(1, **fields), ReleaseError, key=key)


@pytest.mark.parametrize("index", [1, 2])  # Later rounds reuse the architecture of the first.
def test_corrupt_students_are_refused_and_do_not_use_up_the_round(server, index):
    if index > 1:
        server.start(1)
    student = server.student()
    garbage = bytes((student / WEIGHTS_FILE).stat().st_size)
    assert_refused(server.send(student, index, block=garbage), ReleaseError, key="sha256")
    wider = server.student(7, hidden_size=8)
    assert_refused(server.send(wider, index), ReleaseError, key="structure")
    weights = load_file(student / WEIGHTS_FILE)
    poisoned = {name: w * np.nan if w.dtype.kind == "f" else w for name, w in weights.items()}
    save_file(poisoned, student / WEIGHTS_FILE)
    assert_refused(server.send(student, index), ReleaseError)
    server.start(index)


def test_validation_does_not_reuse_predictions_for_private_data_that_has_changed(server):
    def second_validation() -> np.ndarray:
        reply = server.validate(2, server.start(2), first)
        return reply[ARRAYS]["losses"].numpy()

    first = server.start(1)
    assert read_refusal(server.validate(1, first, first)) is None
    file = server.client.folder / "private.jsonl"
    write_rows(file, {name: values[::-1] for name, values in read_rows(file).items()})
    after_edit = second_validation()
    shutil.rmtree(server.client.folder / "steps")
    server.start(1)
    np.testing.assert_array_equal(after_edit, second_validation())


@pytest.mark.filterwarnings("ignore:invalid value:RuntimeWarning")
@tolerate_divergence()  # as deployed clients do; see tests/end_to_end/test_failing_models.py
def test_student_that_overflows_causes_no_visible_failure(server):
    student = server.student()
    weights = load_file(student / WEIGHTS_FILE)
    huge = {name: w + 1e30 if w.dtype.kind == "f" else w for name, w in weights.items()}
    save_file(huge, student / WEIGHTS_FILE)
    digest = hash_file(student / WEIGHTS_FILE)
    replies = server.send(student, 1), server.validate(1, digest, digest), server.train(1)
    assert not any(map(read_refusal, replies))
    assert np.isfinite(server.train(1)[ARRAYS]["probs"].numpy()).all()


def test_validation_is_only_released_for_the_students_that_the_request_names(server):
    first, current = server.start(1), server.start(2)
    assert read_refusal(server.validate(2, current, first)) is None
    assert_refused(server.validate(2, first, first), ReleaseError, key="inputs")
    assert_refused(server.validate(2, current, current), ReleaseError, key="inputs")


def test_client_with_one_sample_holds_out_none_and_still_teaches(server):
    file = server.client.folder / "private.jsonl"
    row = next(iter(read_jsonl(file)))
    write_rows(file, {name: [value] for name, value in row.items()})
    digest = server.start(1)
    assert server.validate(1, digest, digest)[ARRAYS]["count"].numpy() == 0
    assert read_refusal(server.train(1)) is None


@pytest.mark.parametrize(
    "policy",
    [
        {"allow": ["defaults", "-anchored_rounds", "-validation"]},
        {"mechanism": {"name": "hard-labels"}},
        {"epsilon": 3, "mechanism": {"name": "gaussian"}},
        {"epsilon": 3, "mechanism": {"name": "dp-sgd"}},
    ],
)
@pytest.mark.usefixtures("hard_labels")
def test_client_that_declines_or_has_a_mechanism_refuses_every_step(server, policy):
    digest = server.start(1)
    server.train(1)
    write_policy(server.client.folder, PrivacyPolicy(**policy))
    assert_refused(server.send(server.student(), 2), PolicyError)
    assert_refused(server.train(1), PolicyError)
    assert_refused(server.validate(1, digest, digest), PolicyError)
    client = load_client(server.client.folder)
    assert len(client.load_private_data("private").label) == client.num_samples


@pytest.mark.parametrize("step", [VALIDATION, TEACHING])
def test_reply_is_recorded_once_as_unprotected_and_voids_a_later_budget(server, step):
    server.start(1)
    before = ledger(server)
    first, second = (encode_content(server.reply(step)) for _ in range(2))
    assert first == second
    (entry,) = ledger(server)[len(before) :]
    assert entry["event"] is None and get_privacy_unit(entry) == UNPROTECTED
    assert entry["wire_bytes"] > 0
    write_policy(server.client.folder, PrivacyPolicy(epsilon=3, mechanism={"name": "dp-sgd"}))
    assert_refused(server.ask("train", 0), BudgetError, code="unprotected_releases")


@pytest.mark.parametrize(
    ("step", "policy", "key"),
    [
        (VALIDATION, {"allow": ["defaults", "-validation"]}, "allow.validation"),
        (TEACHING, {"allow": ["defaults", "-validation"]}, "allow.validation"),
        (TEACHING, {"allow": ["defaults", "-anchored_rounds"]}, "allow.anchored_rounds"),
        (VALIDATION, {"max_bytes": 100}, "max_bytes"),
        (TEACHING, {"max_bytes": 100}, "max_bytes"),
        (VALIDATION, {"min_train_samples": 10_000}, "min_train_samples"),
        (TEACHING, {"min_train_samples": 10_000}, "min_train_samples"),
    ],
)
def test_reply_that_the_policy_forbids_is_neither_sent_nor_recorded(server, step, policy, key):
    server.start(1)
    before = ledger(server)
    write_policy(server.client.folder, PrivacyPolicy(**policy))
    reply = server.reply(step)
    assert_refused(reply, PolicyError, key=key)
    assert list(reply) == ["refusal"] and ledger(server) == before


@pytest.mark.parametrize(("step", "num_queries"), [(VALIDATION, 1), (TEACHING, 50)])
def test_each_round_counts_toward_max_queries(server, step, num_queries):
    write_policy(server.client.folder, PrivacyPolicy(max_queries=2 * num_queries - 1))
    server.start(1)
    assert read_refusal(server.reply(step)) is None
    server.start(2)
    assert_refused(server.reply(step, 2), PolicyError, key="max_queries")


@pytest.mark.parametrize(
    ("people", "minimum", "is_hidden"), [("aa", 2, True), ("ab", 2, False), ("ab", 3, True)]
)
def test_replies_ignore_a_name_that_too_few_people_have(
    server, people, minimum, is_hidden, monkeypatch
):
    # With small weights, the rounding of the validation sums could hide a name by chance.
    monkeypatch.setattr("fedkd.models.bow.network.HIDDEN_INIT_STD", 2.0)
    write_policy(server.client.folder, PrivacyPolicy(min_document_frequency=minimum))
    file = server.client.folder / "private.jsonl"
    rows = read_rows(file)
    rows["group"] = [*people * 30, *map(str, range(60, len(rows["label"])))]
    server.queries = Texts([*server.queries, *NAMES * 5])  # The student has weights for both.
    arrays = []
    for name in NAMES:
        write_rows(file, rows | {"text": [*[name] * 60, *rows["text"][60:]]})
        shutil.rmtree(server.client.folder / "steps", ignore_errors=True)
        server.start(1)
        replies = [server.reply(step)[ARRAYS] for step in (VALIDATION, TEACHING)]
        arrays.append([[array.data for array in reply.values()] for reply in replies])
    assert [first == second for first, second in zip(*arrays, strict=True)] == [is_hidden] * 2


def test_class_sizes_are_sent_with_the_same_noise_in_every_round(server):
    sizes = []
    for index in (1, 2):
        server.start(index)
        sizes.append(server.reply(VALIDATION, index)[ARRAYS]["observed"].numpy() / UNITS)
    exact = np.bincount(server.client.local_data().training_labels, minlength=len(sizes[0]))
    np.testing.assert_array_equal(*sizes)
    assert 0.5 < np.abs(sizes[0] - exact).max() < 6


def test_secure_client_replies_only_in_a_sum_over_the_same_student_total_and_round(server):
    server.require_secure_aggregation()
    first = server.start(1)
    assert_refused(server.train(1), ReleaseError, key="query")
    assert_refused(server.validate(1, first, first), ReleaseError, key="query")

    def masked(signed: StepRequest, **settings: Any) -> RecordDict:
        shutil.rmtree(server.client.folder / "secure", ignore_errors=True)
        terms = make_terms(
            sorted([server.client.config.name, "x", "y", "z"]),
            session=signed.session,
            settings=signed.settings | settings,
            masked=False,
        )
        return server.train(1, terms=terms.model_dump_json())

    honest = server.teaching(1)
    assert read_refusal(masked(honest)) is None
    assert_refused(masked(replace(honest, hashes=["another"])), ReleaseError, key="inputs")
    assert_refused(
        masked(replace(honest, transfer_id=f"{server.transfer_id}0")), ReleaseError, key="inputs"
    )
    assert_refused(masked(replace(honest, total_samples=801)), ReleaseError, key="inputs")
    assert_refused(masked(replace(honest, index=2)), ReleaseError, key="session")
    assert_refused(masked(honest, total_samples=801), ReleaseError, key="total_samples")
    assert_refused(masked(honest, noise_multiplier=1.0), ReleaseError, key="noise_multiplier")
