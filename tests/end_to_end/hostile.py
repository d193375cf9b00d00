"""Malformed and malicious replies, and a ClientApp that sends them."""

import json
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from flwr.app import (
    Array,
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    RecordDict,
)
from flwr.clientapp import ClientApp

from clients.app import app
from clients.simulation.faults import ClientCrashError
from fedkd.federation._flower.serde import decode_content, encode_content
from fedkd.federation.protocol.messages import DESCRIPTION, METRICS, Failure, refusal_content
from fedkd.federation.protocol.release import ARRAYS, METADATA
from tests.wire import expand

# Modifies a valid reply in place, or returns a replacement.
Corruption = Callable[[RecordDict], RecordDict | None]
Table = Mapping[str, Mapping[str, Corruption]]
NUMPY = "numpy.ndarray"


def set_fields(record: str, **changes: Any) -> Corruption:
    """Overwrite fields of a record. A value of None removes the field."""

    def corrupt(content: RecordDict) -> None:
        values = dict(content[record]) | changes
        kind = type(content[record])
        content[record] = kind({key: value for key, value in values.items() if value is not None})

    return corrupt


def set_privacy_cost(text: str) -> Corruption:
    return set_fields(METADATA, privacy_cost=text)


def edit_array(change: Callable[[np.ndarray], np.ndarray], name: str = "probs") -> Corruption:
    """Transform an array and serialize it as a valid .npy file."""

    def corrupt(content: RecordDict) -> None:
        content.array_records[ARRAYS][name] = Array(
            np.asarray(change(content.array_records[ARRAYS][name].numpy().copy()))
        )

    return corrupt


def edit_bytes(change: Callable[[bytes], bytes], name: str = "probs", **record: Any) -> Corruption:
    """Modify the serialized bytes of an array, or its declared dtype, shape or format."""

    def corrupt(content: RecordDict) -> None:
        old = content.array_records[ARRAYS][name]
        values = {"dtype": old.dtype, "shape": old.shape, "stype": NUMPY} | record
        content.array_records[ARRAYS][name] = Array(**values, data=change(old.data))

    return corrupt


def edit_header(old: bytes, new: bytes) -> Callable[[bytes], bytes]:
    """Replace a part of an npy header and keep its length."""

    def change(data: bytes) -> bytes:
        assert old in data[:128]
        line = data[10:127].replace(old, new).rstrip()
        assert len(line) < 118
        return data[:10] + line.ljust(117) + data[127:]

    return change


def set_first(value: float) -> Callable[[np.ndarray], np.ndarray]:
    """Overwrite the first element of an array."""

    def change(values: np.ndarray) -> np.ndarray:
        values.flat[0] = value
        return values

    return change


def set_record(name: str, record: Any) -> Corruption:
    def corrupt(content: RecordDict) -> None:
        content[name] = record

    return corrupt


def replace_reply(content: RecordDict) -> Corruption:
    return lambda honest: content


def identity(data: bytes) -> bytes:
    return data


DESCRIPTIONS: Mapping[str, Corruption] = {
    "impersonated client": set_fields(DESCRIPTION, client="food"),
    "path traversal in name": set_fields(DESCRIPTION, client="../../teacher_predictions"),
    "missing name": set_fields(DESCRIPTION, client=None),
    "negative sample count": set_fields(DESCRIPTION, num_samples=-1),
    "huge sample count": set_fields(DESCRIPTION, num_samples=10**15),
    "boolean sample count": set_fields(DESCRIPTION, num_samples=True),
    "string sample count": set_fields(DESCRIPTION, num_samples="12"),
    "list sample count": set_fields(DESCRIPTION, num_samples=[12]),
    "control characters": set_fields(DESCRIPTION, teacher="\x1b[2Jbow"),
    "wrong class hash": set_fields(DESCRIPTION, label_id="0" * 64),
}
TRAIN_METRICS: Mapping[str, Corruption] = {
    "NaN metric": set_fields(METRICS, num_samples=float("nan")),
    "infinite metric": set_fields(METRICS, num_samples=float("inf")),
    "list metric": set_fields(METRICS, num_samples=[1.0, 2.0]),
    "control characters in metric name": set_fields(METRICS, **{"\x1b]0;rows": 1}),
    "string metric": replace_reply(RecordDict({METRICS: ConfigRecord({"num_samples": "12"})})),
    "empty reply": replace_reply(RecordDict()),
    "extra record": set_record("weights", ArrayRecord({"layer": Array(np.zeros(3))})),
    "oversized metric name": set_fields(METRICS, **{"x" * 100_000: 1}),
}
PREDICTIONS: Mapping[str, Corruption] = {
    "invalid npy file": edit_bytes(lambda data: b"\0" * len(data)),
    "pickle payload": edit_bytes(lambda data: b"\x80\x04K*."),
    "zip payload": edit_bytes(lambda data: b"PK\x03\x04" + data),
    "object dtype": edit_bytes(edit_header(b"<f4", b"|O")),
    "expression in header": edit_bytes(edit_header(b"'<f4'", b"'<f'+'4'")),
    "huge shape in header": edit_bytes(edit_header(b"(64,", b"(1000000000000000,")),
    "empty shape in header": edit_bytes(edit_header(b"(64,", b"(0,")),
    "negative shape in header": edit_bytes(edit_header(b"(64,", b"(-64,")),
    "Fortran order in header": edit_bytes(edit_header(b"False", b"True")),
    "truncated file": edit_bytes(lambda data: data[:-7]),
    "trailing bytes": edit_bytes(lambda data: data + b"\0" * 9),
    "wrong declared dtype": edit_bytes(identity, dtype="float16"),
    "wrong declared shape": edit_bytes(identity, shape=(64, 3)),
    "unknown serialization": edit_bytes(identity, stype="pickle"),
    "big-endian dtype": edit_array(lambda probs: probs.astype(">f4")),
    "float64 dtype": edit_array(lambda probs: probs.astype("f8")),
    "integer dtype": edit_array(lambda probs: probs.astype("i4")),
    "missing class": edit_array(lambda probs: probs[:, 1:]),
    "missing sample": edit_array(lambda probs: probs[1:]),
    "NaN probability": edit_array(set_first(np.nan)),
    "negative probability": edit_array(
        lambda probs: probs * 0 + np.eye(probs.shape[1], dtype="f4")[0] * 3 - 2 / probs.shape[1]
    ),
    "unnormalized probabilities": edit_array(lambda probs: probs * 2),
    "codes out of range": edit_array(lambda probs: np.full(probs.shape, 255, np.uint8)),
    "unexpected array": set_record(ARRAYS, ArrayRecord({"x": Array(np.zeros(3, "f4"))})),
    "wrong request ID": set_fields(METADATA, request_id="predict/transfer/food/0-64"),
    "wrong sample range": set_fields(METADATA, start=1),
    "wrong transfer set hash": set_fields(METADATA, transfer_id="0" * 64),
    "wrong release kind": set_fields(METADATA, kind="embeddings"),
    "deeply nested privacy cost": set_privacy_cost("[" * 9_000),
    "NaN epsilon": set_privacy_cost('{"epsilon_spent": NaN}'),
    "negative epsilon": set_privacy_cost('{"epsilon_spent": -5, "delta": 1e-5, "unit": "client"}'),
    "unknown privacy event": set_privacy_cost('{"event": {"name": "magic", "noise": 1}}'),
    "huge privacy event count": set_privacy_cost(
        json.dumps({"event": {"name": "gaussian", "noise": 1, "count": 10**40}})
    ),
    "unknown privacy cost field": set_privacy_cost('{"cost": 1}'),
    "fake budget refusal": replace_reply(
        refusal_content(Failure("BudgetError: \x1b[2J" + "x" * 5_000, "BudgetError"))
    ),
}
FOLLOW_UPS: Mapping[str, Corruption] = {
    "NaN subclass probability": edit_array(set_first(np.nan), "subclasses"),
    "wrong subclass shape": edit_array(lambda values: values[:, 1:], "subclasses"),
    "wrong follow-up request ID": set_fields(METADATA, request_id="further/other"),
}
CLASSIFICATION: Table = {
    "describe": DESCRIPTIONS,
    "words": {"garbled word sketch": edit_array(set_first(7), "sketch")},
    "text_statistics": {
        "NaN word counts": edit_array(lambda counts: counts * np.nan, "counts"),
        "missing word counts": edit_array(lambda counts: counts[1:], "counts"),
    },
    "train": TRAIN_METRICS,
    "predict": PREDICTIONS,
    "subclasses_1": FOLLOW_UPS,
}
TOPICS: Table = {
    "common_words": {
        "garbled word counts": edit_array(set_first(7), "sketch"),
        "inflated word counts": edit_array(lambda table: table * 1001, "sketch"),
    },
    "cluster_counts": {"missing cluster": edit_array(lambda counts: counts[1:], "counts")},
    "word_probabilities": {
        "missing word": edit_array(lambda probs: probs[:, 1:]),
        "inflated word probabilities": edit_array(lambda probs: probs * 2),
    },
}
SECURE_AGGREGATION: Table = {
    "keys": {"truncated public key": set_fields(DESCRIPTION, mask="0a" * 16)},
    "shares": {"missing shares": set_fields(DESCRIPTION, messages="[]")},
    "masked": {"unmasked predictions": edit_array(lambda values: values / 2.0**32, "masked")},
    "unmask": {"boolean share": set_fields(DESCRIPTION, messages='{"food": true}')},
}


class HostileClients(ClientApp):
    """A ClientApp in which two clients send each malicious reply of a table once.

    Client 1 attacks one stage and never sends a valid reply in it. Client 2 attacks all other
    stages and sends a valid reply once it has run out of malicious ones.

    Attributes:
        failing_stage: Stage that client 1 attacks.
        sent: Request ID, attempt and name of each malicious reply.
    """

    def __init__(self, table: Table, failing_stage: str) -> None:
        super().__init__()
        self.failing_stage = failing_stage
        self.sent: list[tuple[str, int, str]] = []
        self._remaining = {stage: list(replies.items()) for stage, replies in table.items()}

    def __call__(self, message: Message, context: Context) -> Message:
        request = message.content.config_records["request"]
        identifier = str(request["request_id"])
        stage = identifier.partition("/")[0]
        is_hostile = context.node_config["partition-id"] == (
            1 if stage == self.failing_stage else 2
        )
        replies = self._remaining.get(stage, []) if is_hostile else []
        if is_hostile and stage == self.failing_stage and not replies:
            raise ClientCrashError
        reply = app(message, context)
        if replies:
            name, corrupt = replies.pop(0)
            self.sent.append((identifier, int(str(request["attempt"])), name))
            content = expand(decode_content(encode_content(reply.content)))
            changed = corrupt(content)
            reply.content = content if changed is None else changed
        return reply
