"""Sixty-five replies that no honest client sends, and clients that send them."""

from __future__ import annotations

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
from clients.faults import ClientCrashError
from fedkd._flower.serde import decode_content, encode_content
from fedkd.protocol.messages import ARRAYS, DESCRIPTION, METADATA, METRICS, Failure, refusal_content

Spoil = Callable[[RecordDict], RecordDict | None]  # changes an honest reply, or returns another
Table = Mapping[str, Mapping[str, Spoil]]
NUMPY = "numpy.ndarray"


def told(record: str, **changes: Any) -> Spoil:
    """Other facts, figures or words in a record; None takes one out."""

    def spoil(content: RecordDict) -> None:
        values = dict(content[record]) | changes
        kind = type(content[record])
        content[record] = kind({key: value for key, value in values.items() if value is not None})

    return spoil


def account(text: str) -> Spoil:
    return told(METADATA, privacy_cost=text)


def array(change: Callable[[np.ndarray], np.ndarray], name: str = "probs") -> Spoil:
    """Another array, written down as numpy does it."""

    def spoil(content: RecordDict) -> None:
        content.array_records[ARRAYS][name] = Array(
            np.asarray(change(content.array_records[ARRAYS][name].numpy().copy()))
        )

    return spoil


def written(change: Callable[[bytes], bytes], name: str = "probs", **record: Any) -> Spoil:
    """Other bytes of an array, or another record of them."""

    def spoil(content: RecordDict) -> None:
        old = content.array_records[ARRAYS][name]
        values = {"dtype": old.dtype, "shape": old.shape, "stype": NUMPY} | record
        content.array_records[ARRAYS][name] = Array(**values, data=change(old.data))

    return spoil


def header(old: bytes, new: bytes) -> Callable[[bytes], bytes]:
    """Replace a part of an npy header and keep its length."""

    def change(data: bytes) -> bytes:
        assert old in data[:128]
        line = data[10:127].replace(old, new).rstrip()
        assert len(line) < 118
        return data[:10] + line.ljust(117) + data[127:]

    return change


def cell(value: float) -> Callable[[np.ndarray], np.ndarray]:
    """Put a value into the first place of an array."""

    def change(values: np.ndarray) -> np.ndarray:
        values.flat[0] = value
        return values

    return change


def beside(name: str, record: Any) -> Spoil:
    def spoil(content: RecordDict) -> None:
        content[name] = record

    return spoil


def instead(content: RecordDict) -> Spoil:
    return lambda honest: content


def same(data: bytes) -> bytes:
    return data


DESCRIPTIONS: Mapping[str, Spoil] = {
    "another client's name": told(DESCRIPTION, client="food"),
    "a path for a name": told(DESCRIPTION, client="../../intake"),
    "no name": told(DESCRIPTION, client=None),
    "fewer rows than none": told(DESCRIPTION, num_samples=-1),
    "more rows than there are": told(DESCRIPTION, num_samples=10**15),
    "a boolean for a number": told(DESCRIPTION, num_samples=True),
    "a text for a number": told(DESCRIPTION, num_samples="12"),
    "a list for a number": told(DESCRIPTION, num_samples=[12]),
    "control characters": told(DESCRIPTION, teacher="\x1b[2Jbow"),
    "other labels": told(DESCRIPTION, label_id="0" * 64),
}
FIGURES: Mapping[str, Spoil] = {
    "a figure that is no number": told(METRICS, num_samples=float("nan")),
    "an infinite figure": told(METRICS, num_samples=float("inf")),
    "a list for a figure": told(METRICS, num_samples=[1.0, 2.0]),
    "a figure with a wild name": told(METRICS, **{"\x1b]0;rows": 1}),
    "texts for figures": instead(RecordDict({METRICS: ConfigRecord({"num_samples": "12"})})),
    "nothing at all": instead(RecordDict()),
    "a record too many": beside("weights", ArrayRecord({"layer": Array(np.zeros(3))})),
    "a huge text": told(METRICS, **{"x" * 100_000: 1}),
}
ANSWERS: Mapping[str, Spoil] = {
    "no npy file": written(lambda data: b"\0" * len(data)),
    "a pickle": written(lambda data: b"\x80\x04K*."),
    "an archive": written(lambda data: b"PK\x03\x04" + data),
    "an array of objects": written(header(b"<f4", b"|O")),
    "an expression for a header": written(header(b"'<f4'", b"'<f'+'4'")),
    "a header of 10^15 rows": written(header(b"(64,", b"(1000000000000000,")),
    "a header of no rows": written(header(b"(64,", b"(0,")),
    "a header of fewer rows than none": written(header(b"(64,", b"(-64,")),
    "a header that lies about the order": written(header(b"False", b"True")),
    "a file cut short": written(lambda data: data[:-7]),
    "bytes after the end": written(lambda data: data + b"\0" * 9),
    "another dtype in the record": written(same, dtype="float16"),
    "another shape in the record": written(same, shape=(64, 3)),
    "another way to write arrays": written(same, stype="pickle"),
    "the other byte order": array(lambda probs: probs.astype(">f4")),
    "wider floats": array(lambda probs: probs.astype("f8")),
    "whole numbers": array(lambda probs: probs.astype("i4")),
    "a label too few": array(lambda probs: probs[:, 1:]),
    "a row too few": array(lambda probs: probs[1:]),
    "a probability that is no number": array(cell(np.nan)),
    "a negative probability": array(
        lambda probs: probs * 0 + np.eye(probs.shape[1], dtype="f4")[0] * 3 - 2 / probs.shape[1]
    ),
    "rows that sum to two": array(lambda probs: probs * 2),
    "codes out of range": array(lambda probs: np.full(probs.shape, 255, np.uint8)),
    "an array too many": beside(ARRAYS, ArrayRecord({"x": Array(np.zeros(3, "f4"))})),
    "an answer to another request": told(METADATA, request_id="predict/transfer/food/0-64"),
    "other rows": told(METADATA, start=1),
    "another public set": told(METADATA, transfer_id="0" * 64),
    "another kind of release": told(METADATA, kind="topics"),
    "an account as deep as a well": account("[" * 9_000),
    "an account that is no number": account('{"epsilon_rdp": NaN}'),
    "a negative account": account('{"epsilon_rdp": -5, "delta": 1e-5, "unit": "client"}'),
    "an account of an unknown event": account('{"event": {"name": "magic", "noise": 1}}'),
    "an event that happens 10^40 times": account(
        json.dumps({"event": {"name": "gaussian", "noise": 1, "count": 10**40}})
    ),
    "an account with keys of its own": account('{"cost": 1}'),
    "a budget that is not spent": instead(
        refusal_content(Failure("BudgetError: \x1b[2J" + "x" * 5_000, "BudgetError"))
    ),
}
FOLLOW_UPS: Mapping[str, Spoil] = {
    "subclasses that are no numbers": array(cell(np.nan), "subclasses"),
    "subclasses of other labels": array(lambda values: values[:, 1:], "subclasses"),
    "a follow-up to another question": told(METADATA, request_id="further/other"),
}
CLASSIFICATION: Table = {
    "describe": DESCRIPTIONS,
    "train": FIGURES,
    "predict": ANSWERS,
    "further": FOLLOW_UPS,
}
TOPICS: Table = {
    "vocabulary": {
        "words without a document": array(lambda counts: counts * 0, "frequencies"),
        "words that write on the screen": array(cell(27), "words"),
    },
    "train": {"more topics than words": told(METRICS, num_topics=1e9)},
    "summary": {"words beyond the vocabulary": array(cell(65_535), "top_words")},
    "topics": {"a variance beyond all numbers": array(cell(60_000), "log_variance")},
}
SECURE_AGGREGATION: Table = {
    "keys": {"half a key": told(DESCRIPTION, mask="0a" * 16)},
    "shares": {"shares for nobody": told(DESCRIPTION, sealed="[]")},
    "masked": {"an answer without a mask": array(lambda values: values / 2.0**32, "masked")},
    "unmask": {"shares that are no bytes": told(DESCRIPTION, shares='{"food": true}')},
}


class HostileClients(ClientApp):
    """The real app, of which two clients send every reply of a table once.

    The second client of the run answers the requests of one stage so and never as it should; the
    third does so in all other stages, and tells the truth in the end.

    Attributes:
        silent: the first client's stage.
        sent: request, attempt and name of every hostile reply.
    """

    def __init__(self, table: Table, silent: str) -> None:
        super().__init__()
        self.silent = silent
        self.sent: list[tuple[str, int, str]] = []
        self._left = {stage: list(replies.items()) for stage, replies in table.items()}

    def __call__(self, message: Message, context: Context) -> Message:
        request = message.content.config_records["request"]
        identifier = str(request["request_id"])
        stage = "summary" if identifier.endswith("/summary") else identifier.partition("/")[0]
        is_hostile = context.node_config["partition-id"] == (1 if stage == self.silent else 2)
        replies = self._left.get(stage, []) if is_hostile else []
        if is_hostile and stage == self.silent and not replies:
            raise ClientCrashError
        reply = app(message, context)
        if replies:
            name, spoil = replies.pop(0)
            self.sent.append((identifier, int(str(request["attempt"])), name))
            content = decode_content(encode_content(reply.content))
            changed = spoil(content)
            reply.content = content if changed is None else changed
        return reply
