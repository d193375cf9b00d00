"""Tests of the serialized messages between the clients and the server.

Every record has canaries: values that no other record has, and that must never cross the wire.
"""

from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from string import ascii_lowercase
from typing import NamedTuple

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message
from safetensors.numpy import load_file

from clients.app import app
from fedkd._utils.files import read_arrays, read_json
from fedkd._utils.json_lines import read_jsonl, read_rows
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import Scenario
from fedkd.data.types.storage import fingerprint
from fedkd.federation._flower.serde import decode_content
from fedkd.federation.privacy.ledger import comparable_fields
from fedkd.federation.protocol.messages import parse_release, parse_request
from fedkd.federation.protocol.release import METADATA
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy.reviews import reviews, write_csv
from tests.app.prepare.scenarios import build, hospitals
from tests.end_to_end.small import Recorder, run
from tests.federation.step_requests import request_stage
from tests.patients import patients
from tests.wire import expand, expand_bytes

NUM_RECORDS = 300  # enough to validate anchored rounds
RNG = np.random.default_rng(0)
NAMES = ["".join(RNG.choice([*ascii_lowercase], 12)) for _ in range(NUM_RECORDS)]
REVIEWS = reviews(NUM_RECORDS, seed=0)
GLUCOSE = RNG.uniform(60, 140, NUM_RECORDS).astype(np.float32).astype(float)  # exact in both
NUM_WEIGHTS = 8  # So many consecutive weights cannot occur by chance.

SECURE = {"privacy.secure_aggregation": True}
PUBLIC = {
    "data.transfer.from": "train",
    "method": [{"name": "knot", "weights": "bias"}, {"name": "cross-entropy", "weights": "bias"}],
    "algorithm.name": "one-shot",
}
ONE_ROUND = {"algorithm.rounds": 1}
ANCHORED = {"algorithm.rounds": 2, "teacher.max_steps": 5, "teacher.epochs": None}
ROUTES = {
    "text": ("text", ONE_ROUND),
    "table": ("table", ONE_ROUND),
    "secure text": ("text", SECURE | ONE_ROUND),
    "secure table": ("table", SECURE | ONE_ROUND),
    "anchored text": ("text", ANCHORED),
    "anchored secure table": ("table", SECURE | ANCHORED),
    "public": ("text", PUBLIC),
}

VALIDATION_FIELDS = {"count", "losses", "observed", "expected"}
COMMON_REPLIES = {
    "query.describe": {"client", "num_samples", "label_id", "teacher", "steps"},
    "train.send": {"bytes"},
}
TRAINING_REPLIES = COMMON_REPLIES | {
    "train": {"num_samples"},
}
PLAIN_REPLIES = TRAINING_REPLIES | {
    "validation": VALIDATION_FIELDS,
    "predict_transfer": {"probs", "log_odds", "class_prior"},
    "predict_test": {"probs", "log_odds", "class_prior"},
    "evaluate": {"num_samples", "accuracy", "nll"},
}
ANCHORED_REPLIES = COMMON_REPLIES | {
    "query.describe": COMMON_REPLIES["query.describe"] | {"student_architecture"}
}
MASKED_REPLIES = {
    "query.secagg_keys": {"mask", "self", "seal", "confirm"},
    "query.secagg_shares": {"messages"},
    "query.secagg_confirm": {"signature"},
    "validation": {"masked"},
    "query.secagg_unmask": {"messages"},
}
MASKED_TEACHERS = {"predict_transfer": {"masked"}, "predict_test": {"masked"}}
EXPECTED_REPLIES = {
    "text": PLAIN_REPLIES | {"words": {"sketch"}, "text_statistics": {"counts"}},
    "table": PLAIN_REPLIES | {"table_statistics": {"histograms", "sums", "moments"}},
    "secure text": TRAINING_REPLIES
    | MASKED_REPLIES
    | MASKED_TEACHERS
    | {"words": {"masked"}, "text_statistics": {"masked"}},
    "secure table": TRAINING_REPLIES
    | MASKED_REPLIES
    | MASKED_TEACHERS
    | {"table_statistics": {"masked"}},
    "anchored text": ANCHORED_REPLIES
    | {
        "words": {"sketch"},
        "text_statistics": {"counts"},
        "validation": VALIDATION_FIELDS,
        "anchored_teacher": {"probs"},
    },
    "anchored secure table": ANCHORED_REPLIES
    | MASKED_REPLIES
    | {"anchored_teacher": {"masked"}, "table_statistics": {"masked"}},
}


class Traffic(NamedTuple):
    """A completed run and all its serialized messages."""

    folder: RunDirectory
    messages: list[tuple[str, str, int, bytes]]
    scenario: Scenario


def record_run(root: Path, route: str, client_app=None) -> Traffic:
    """Run three clients on data with canaries. Only the public route sets the transfer set."""
    input_type, changes = ROUTES[route]
    settings = {
        "data.transfer.from": None,
        "data.transfer.max_samples": 100,
        "teacher.epochs": 2,
        "student.epochs": 1,
    } | changes
    if input_type == "table":
        rows = patients(NUM_RECORDS).assign(glucose=GLUCOSE, name=NAMES)
        scenario = hospitals(root, rows, **settings, **{"data.group_column": "name"})
    else:
        pairs = zip(REVIEWS, NAMES, strict=True)
        write_csv(root / "a.csv", [(f"{text} {name}", label) for (text, label), name in pairs])
        scenario = build(root, **settings, **{"data.source": str(root / "a.csv")})
    recorder = Recorder()
    return Traffic(run(scenario, tap=recorder, client_app=client_app), recorder.messages, scenario)


@pytest.fixture(scope="module")
def record(tmp_path_factory):
    """Return a function that runs honest clients on a route, at most once."""
    return cache(lambda route: record_run(tmp_path_factory.mktemp("wire"), route))


@pytest.fixture(params=ROUTES)
def traffic(request, record) -> Traffic:
    return record(request.param)


def server_view(traffic: Traffic) -> bytes:
    """Return all messages and unmasked sums, with each array also in a form that can be searched.

    Floats become float64. Integers become bytes, and the cells of a word sketch are spelled out.
    """
    parts = [expand_bytes(data) for *_, data in traffic.messages]
    arrays = [
        array.numpy()
        for data in parts
        for record in decode_content(data).array_records.values()
        for array in record.values()
    ]
    for file in traffic.folder.root.glob("statistics/*.npz"):
        arrays += read_arrays(file).values()
    parts += [array.astype(np.float64).tobytes() for array in arrays if array.dtype.kind == "f"]
    parts += [array.astype(np.uint8).tobytes() for array in arrays if array.dtype.kind in "iu"]
    parts += [spell(array) for array in arrays if array.shape[1:] == (26,)]
    return b"\0".join(parts)


def spell(sketch: np.ndarray) -> bytes:
    """Join the 20-bit values of each cell, after dividing them by its count."""
    cells = sketch[sketch[:, 0] >= 1].astype(np.int64)
    bits = (cells // cells[:, :1])[:, :, None] >> np.arange(20) & 1
    return np.packbits(bits, bitorder="little").tobytes()


def weight_canaries(folder: Path) -> Iterator[np.ndarray]:
    """Yield the consecutive weights up to the largest one of each tensor below ``folder``."""
    for file in sorted(folder.rglob("*.safetensors")):
        for tensor in (tensor for tensor in load_file(file).values() if tensor.size):
            start = max(np.abs(tensor).argmax() + 1 - NUM_WEIGHTS, 0)
            weights = tensor.ravel()[start : start + NUM_WEIGHTS]
            if tensor.dtype.kind == "f" and np.unique(weights).size > NUM_WEIGHTS // 2:
                yield weights


def leaks(traffic: Traffic) -> set[str]:
    """Return the kinds of private content that the server has seen."""
    weights = list(weight_canaries(traffic.folder.clients))
    assert len(weights) >= traffic.scenario.clients.count
    canaries = {
        "text": [text.encode() for text, _ in REVIEWS],
        "name": [name.encode() for name in NAMES],
        "cell": [cell.tobytes() for cell in GLUCOSE],
        "printed cell": [str(cell).encode()[:8] for cell in GLUCOSE],
        "weights": [w.astype(dtype).tobytes() for w in weights for dtype in (w.dtype, np.float64)],
    }
    # Clients store the students that the server sends. Only requests may contain those weights.
    students = traffic.folder.clients.glob("*/inputs/*/student")
    received = {w.tobytes() for folder in students for w in weight_canaries(folder)}
    replies = [message for message in traffic.messages if message[0] == "up"]
    uploads = server_view(traffic._replace(messages=replies))
    view = server_view(traffic)
    return {
        kind
        for kind, values in canaries.items()
        if any(value in (uploads if value in received else view) for value in values)
    }


def reply_fields(traffic: Traffic) -> dict[str, set[str]]:
    """Return the names of the arrays and values in each type of reply, besides its metadata."""
    names = defaultdict(set)
    for direction, message_type, _, data in traffic.messages:
        if direction == "up":
            records = [record for name, record in decode_content(data).items() if name != METADATA]
            names[message_type].update(*records)
    return names


def leaky_client(message: Message, context: Context) -> Message:
    """Attach private content to the first attempt at training, each kind in another encoding."""
    reply = app(message, context)
    is_first_attempt = not parse_request(message.content).get("attempt")
    if request_stage(message)[0] == "train" and is_first_attempt:
        folder = RunDirectory(Path(str(context.run_config["run-folder"])))
        arrays = {
            "name": np.array([*NAMES[0].encode()], np.int64),
            "cell": GLUCOSE[:1].astype(np.float32),
            "weights": next(weight_canaries(folder.client(context.node_config["partition-id"]))),
        }
        reply.content["debug"] = ArrayRecord({name: Array(a) for name, a in arrays.items()})
        reply.content["log"] = ConfigRecord({"sample": f"{REVIEWS[0][0]}, {GLUCOSE[1]}"})
    return reply


def test_server_sees_no_private_texts_names_cells_or_weights(traffic):
    assert leaks(traffic) == set()


def test_search_finds_the_frequent_words_that_clients_do_send(record):
    plain = record("text")
    replies = [message for message in plain.messages if message[0] == "up"]
    assert b"lovely" in server_view(plain._replace(messages=replies))
    assert b"lovely" in server_view(record("secure text"))


@pytest.mark.parametrize("route", ["text", "secure table"])
def test_leaky_client_is_caught(route, record, tmp_path):
    traffic = record_run(tmp_path, route, leaky_client)
    assert leaks(traffic) == {"text", "name", "cell", "printed cell", "weights"}
    assert reply_fields(traffic) != reply_fields(record(route))


@pytest.mark.parametrize("route", EXPECTED_REPLIES)
def test_replies_without_public_data_contain_only_expected_fields(route, record):
    assert record(route).folder.generator.is_file()
    assert reply_fields(record(route)) == EXPECTED_REPLIES[route]


def test_messages_about_public_samples_contain_only_expected_fields(record):
    folder, messages, _ = record("public")
    texts = (read_rows(folder.public / f"{name}.jsonl")["text"] for name in ("transfer", "test"))
    public = {fingerprint(text) for text in texts}
    names: dict[tuple[str, str], set[str]] = defaultdict(set)
    for direction, message_type, _, data in messages:
        content, fields = expand(decode_content(data)), names[direction, message_type]
        if direction == "down":
            assert set(content) == {"request"}
            fields |= set(parse_request(content)) - {"request_id", "attempt", "limit", "step"}
        elif message_type in ("predict_transfer", "predict_test", "bias"):
            identifier = str(content.config_records["release.metadata"]["request_id"])
            release = parse_release(content, identifier)
            fields |= set(release.arrays)
            assert release.transfer_id in public
        else:
            ((record_name, record),) = content.items()
            assert record_name == ("description" if message_type == "query.describe" else "metrics")
            fields |= set(record)
    assert names == {
        ("down", "query.describe"): set(),
        ("up", "query.describe"): {"client", "num_samples", "label_id", "teacher", "steps"},
        ("down", "train"): {"trains"},
        ("up", "train"): {"num_samples"},
        ("down", "predict_transfer"): {"start", "stop", "transfer_id"},
        ("down", "predict_test"): {"start", "stop", "transfer_id"},
        ("up", "predict_test"): {"probs", "log_odds", "class_prior"},
        ("up", "predict_transfer"): {"probs", "log_odds", "class_prior"},
        ("down", "bias"): {"transfer_id"},
        ("up", "bias"): {"bias"},
        ("down", "evaluate"): set(),
        ("up", "evaluate"): {"num_samples", "accuracy", "nll"},
    }


def test_reported_byte_counts_match_traffic(traffic):
    folder, messages, _ = traffic
    result = read_json(folder.result)
    nodes = sorted({client for _, _, client, _ in messages})
    counted = {node: defaultdict(int) for node in nodes}
    for direction, _, node, data in messages:
        counted[node][direction] += len(data)
    order = list(result["clients"])
    for index, node in enumerate(nodes):
        assert result["bytes"][order[index]] == dict(counted[node])


def test_client_and_server_ledgers_match(traffic):
    folder, _, scenario = traffic
    server = list(map(comparable_fields, folder.records("ledger")))
    files = [folder.client(i) / "ledger.jsonl" for i in range(scenario.clients.count)]
    client_entries = [comparable_fields(entry) for file in files for entry in read_jsonl(file)]
    key = lambda entry: (entry["client"], entry["request"])  # noqa: E731
    assert sorted(server, key=key) == sorted(client_entries, key=key)


@pytest.mark.parametrize(
    ("route", "releases"),
    [
        ("text", {"words", "text_statistics", "send", "validation"}),
        ("table", {"table_statistics", "send", "validation"}),
        ("public", {"bias"}),
    ],
)
def test_ledger_lists_every_kind_of_reply(route, releases, record):
    kinds = {entry["kind"] for entry in record(route).folder.records("ledger")}
    assert kinds == {"describe", "train", "probabilities", "evaluate"} | releases


def test_plan_estimates_upload_size(record):
    _, messages, scenario = record("public")
    plan = make_plan(scenario)
    for node, planned in zip(
        sorted({node for _, _, node, _ in messages}), plan.clients, strict=True
    ):
        sent = sum(
            len(expand_bytes(data))
            for direction, kind, client, data in messages
            if direction == "up"
            and client == node
            and kind in ("predict_transfer", "predict_test", "bias")
        )
        assert abs(sent - planned.sent_bytes) <= 0.02 * sent
