"""The Flower ClientApp: a handler for each message type; every reply passes the party's gate.

A handler takes the party and the request's fields, and returns a release or figures. To add one,
give its message type a kind in :mod:`fedkd.requests`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, wraps
from pathlib import Path
from typing import TYPE_CHECKING

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from fedkd.errors import PolicyError, ReleaseError, expected
from fedkd.privacy.policy import FILE as POLICY
from fedkd.protocol.messages import (
    REFUSED,
    REFUSED_CODE,
    REFUSED_KEY,
    ROUND,
    Fields,
    description_content,
    metrics_content,
    refusal_content,
    request_fields,
)
from fedkd.protocol.party_config import check_agreement
from fedkd.protocol.release import Release
from fedkd.requests import REQUESTS, request_kind
from fedkd.scenario.load import configured_folder

from .classification.party import ClassifierParty
from .classification.pretraining import take_rows
from .classification.secure_sum import SecureSumClient
from .classification.student import take_student, tell_student
from .faults import PartyCrashError, commit_fault, draw_fault
from .gate import open_gate
from .party import Party, open_party
from .refusals import check_refusals, explain_refusal

if TYPE_CHECKING:
    from .topics.party import TopicParty

app = ClientApp()
Handler = Callable[[Party, Fields], Release | RecordDict]


def party_folder(context: Context) -> Path:
    """Return the folder of the party that this node stands for.

    An operator names it in the node's own configuration (``data-dir``): below it is a folder for
    each configuration and seed that the party has agreed to. In a simulation it is the party's
    folder under the run, which ``flwr run`` names by its scenario. Raises what
    :func:`~fedkd.protocol.party_config.check_agreement` does.
    """
    run_folder = str(context.run_config["run-folder"])
    data_dir = context.node_config.get("data-dir")
    if data_dir is None:
        index = int(str(context.node_config["partition-id"]))
        config = tuple(sorted(context.run_config.items()))
        folder = Path(run_folder) if run_folder else _named_folder(context.run_id, config)
        return folder / "parties" / f"{index:04d}"
    state, run = Path(str(data_dir)), "/".join(run_folder.split("/")[-2:])
    check_agreement(state, state.parent / POLICY, run)
    return state / run


@lru_cache(maxsize=8)
def _named_folder(run: int, config: tuple[tuple[str, object], ...]) -> Path:
    """Return the folder of a run that is named by its scenario, which is read once for the run."""
    return configured_folder(dict(config))


def guarded(handler: Handler) -> Callable[[Message, Context], Message]:
    """Let a handler's reply out through the party's gate, and nothing else.

    Any fault becomes a refusal whose reason cannot quote private text.
    """

    @wraps(handler)
    def handle(message: Message, context: Context) -> Message:
        party: Party | None = None
        try:
            party = open_party(party_folder(context))
            check_refusals(party)
            content = _reply(handler, party, message)
        except PartyCrashError:
            raise
        except Exception as error:  # the boundary: nothing else may cross it
            content = refusal_content(explain_refusal(party, error))
        return Message(content, reply_to=message)

    return handle


def _reply(handler: Handler, party: Party, message: Message) -> RecordDict:
    """Answer a request as far as the party's agreements, policy and drawn faults let it."""
    message_type, fields = message.metadata.message_type, request_fields(message.content)
    rules = REQUESTS[request_kind(message_type)]
    if party.config.secure_sum and rules.asks_one_party:
        raise ReleaseError(
            expected("query", message_type, "ask for a sum over parties", "secure_sum = false")
        )
    fault = draw_fault(party.config, rules.fault_stages, fields)
    if fault == "crash-before":
        raise PartyCrashError(fault)
    kind = request_kind(message_type, fields.get("set"))
    number = int(fields.get(ROUND, 0))
    party = replace(party, round=number) if kind == "digest" else party.at_round(number)
    with open_gate(party, fields) as gate:
        gate.admit(kind, fields)
        content = gate.let_out(kind, handler(party, fields), fields)
    return content if fault is None else commit_fault(party, fault, content)


@app.query("describe")
@guarded
def describe(party: Party, fields: Fields) -> RecordDict:
    """Say who this is and how many private rows it holds."""
    return description_content(party.describe())


@app.query("receive")
@guarded
def receive(party: Party, fields: Fields) -> RecordDict:
    """Take a block of the public texts that the server sends."""
    return metrics_content(party.receive_texts(fields))


@app.query("labelled")
@guarded
def receive_labelled(party: Party, fields: Fields) -> RecordDict:
    """Take a block of the server's labelled rows, which the teacher learns before its own."""
    return metrics_content(take_rows(party, fields))


@app.train("teacher")
@guarded
def train(party: Party, fields: Fields) -> RecordDict:
    """Train the private teacher."""
    return metrics_content(ClassifierParty(party).train())


@app.train("digest")
@guarded
def learn(party: Party, fields: Fields) -> RecordDict:
    """Let the teacher learn from what all parties answered, or say why it does not.

    That it does not is no fault: it answers in this round too, as it did before. A digest is label
    probabilities, or ``beta``: a student's topics.
    """
    try:
        teacher = _with_topics(party) if "beta" in fields else ClassifierParty(party)
        return metrics_content(teacher.learn(fields))
    except (PolicyError, ReleaseError) as error:
        facts = {REFUSED: str(error), REFUSED_KEY: error.key, REFUSED_CODE: error.code}
        return description_content(
            {name: " ".join(text.split()) for name, text in facts.items() if text}
        )


@app.query("answer")
@guarded
def answer(party: Party, fields: Fields) -> Release:
    """Release label probabilities for a block of a public set."""
    rows = (int(fields["start"]), int(fields["stop"]))
    return ClassifierParty(party).answer(str(fields["set"]), rows, str(fields["transfer_id"]))


@app.query("bias")
@guarded
def bias(party: Party, fields: Fields) -> Release:
    """Release the bias vector."""
    return ClassifierParty(party).bias(str(fields["transfer_id"]))


@app.query("domain")
@guarded
def release_density_ratios(party: Party, fields: Fields) -> Release:
    """Release how much likelier each public row is among the private rows."""
    return ClassifierParty(party).density_ratios(str(fields["transfer_id"]), str(fields["test_id"]))


@app.query("agree")
@guarded
def receive_consensus(party: Party, fields: Fields) -> RecordDict:
    """Take a block of the consensus on the labels of the transfer set."""
    return metrics_content(ClassifierParty(party).receive_consensus(fields))


@app.query("further")
@guarded
def follow_up(party: Party, fields: Fields) -> Release:
    """Release subclasses or embeddings for a block of the transfer set."""
    rows = (int(fields["start"]), int(fields["stop"]))
    return ClassifierParty(party).follow_up(fields, rows, str(fields["transfer_id"]))


@app.query("student")
@guarded
def measure_student(party: Party, fields: Fields) -> RecordDict:
    """Take a block of the finished student, and measure it once all of it is there."""
    return metrics_content(take_student(party, fields))


@app.evaluate("student")
@guarded
def evaluate_student(party: Party, fields: Fields) -> RecordDict:
    """Tell the student's measures on the party's own test rows."""
    return metrics_content(tell_student(party))


@app.evaluate("teacher")
@guarded
def evaluate(party: Party, fields: Fields) -> RecordDict:
    """Measure the teacher on the party's own test rows."""
    return metrics_content(ClassifierParty(party).evaluate())


@app.query("keys")
@guarded
def offer_keys(party: Party, fields: Fields) -> RecordDict:
    """Offer fresh public keys for a secure sum."""
    return description_content(SecureSumClient.of(party, fields).offer_keys())


@app.query("shares")
@guarded
def share_secrets(party: Party, fields: Fields) -> RecordDict:
    """Seal shares of this party's mask for every other one."""
    return description_content(SecureSumClient.of(party, fields).share_secrets(fields))


@app.query("masked")
@guarded
def answer_masked(party: Party, fields: Fields) -> Release:
    """Release weighted label probabilities under masks that vanish in the sum."""
    return SecureSumClient.of(party, fields).answer(fields)


@app.query("unmask")
@guarded
def open_shares(party: Party, fields: Fields) -> RecordDict:
    """Give the shares that open the sum, once."""
    return description_content(SecureSumClient.of(party, fields).open_shares(fields))


@app.query("vocabulary")
@guarded
def release_words(party: Party, fields: Fields) -> Release:
    """Release the words that enough private documents hold."""
    return _with_topics(party).release_word_counts(fields)


@app.train("topics")
@guarded
def train_topics(party: Party, fields: Fields) -> RecordDict:
    """Train the private topic model on the agreed vocabulary."""
    return metrics_content(_with_topics(party).train(fields))


@app.query("topics")
@guarded
def answer_topics(party: Party, fields: Fields) -> Release:
    """Release what the topic model says: a summary, or a block of the public documents."""
    topics = _with_topics(party)
    return topics.summary(fields) if fields["part"] == "summary" else topics.answer(fields)


@app.evaluate("topics")
@guarded
def evaluate_topics(party: Party, fields: Fields) -> RecordDict:
    """Measure the topic model on held-out documents."""
    return metrics_content(_with_topics(party).evaluate(fields))


def _with_topics(party: Party) -> TopicParty:
    from .topics.party import topic_party  # noqa: PLC0415  # imports the text encoders

    return topic_party(party)
