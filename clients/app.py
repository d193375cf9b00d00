"""The Flower ClientApp: a handler for each message type; every reply passes the client's gate.

A handler takes the client and the request's fields, and returns a release or figures. To add one,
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
from fedkd.privacy.policy import POLICY_FILE
from fedkd.protocol.client_config import check_agreement
from fedkd.protocol.messages import (
    REFUSED,
    REFUSED_CODE,
    REFUSED_KEY,
    ROUND,
    Fields,
    description_content,
    metrics_content,
    parse_request,
    refusal_content,
)
from fedkd.protocol.release import Release
from fedkd.requests import REQUESTS, request_kind
from fedkd.scenario.load import run_dir_from_run_config

from .classification.client import ClassifierClient
from .classification.pretraining import store_labeled_chunk
from .classification.secure_aggregation import SecureAggregationClient
from .classification.student import read_student_metrics, store_student_chunk
from .client import Client, load_client
from .faults import ClientCrashError, inject_fault, sample_fault
from .gate import open_gate
from .refusals import check_refusals, refusal_message

if TYPE_CHECKING:
    from .topics.client import TopicClient

app = ClientApp()
Handler = Callable[[Client, Fields], Release | RecordDict]


def client_folder(context: Context) -> Path:
    """Return the folder of the client that this node stands for.

    An operator names it in the node's own configuration (``data-dir``): below it is a folder for
    each configuration and seed that the client has agreed to. In a simulation it is the client's
    folder under the run, which ``flwr run`` names by its scenario. Raises what
    :func:`~fedkd.protocol.client_config.check_agreement` does.
    """
    run_folder = str(context.run_config["run-folder"])
    data_dir = context.node_config.get("data-dir")
    if data_dir is None:
        index = int(str(context.node_config["partition-id"]))
        config = tuple(sorted(context.run_config.items()))
        folder = Path(run_folder) if run_folder else _named_folder(context.run_id, config)
        return folder / "clients" / f"{index:04d}"
    state, run = Path(str(data_dir)), "/".join(run_folder.split("/")[-2:])
    check_agreement(state, state.parent / POLICY_FILE, run)
    return state / run


@lru_cache(maxsize=8)
def _named_folder(run: int, config: tuple[tuple[str, object], ...]) -> Path:
    """Return the folder of a run that is named by its scenario, which is read once for the run."""
    return run_dir_from_run_config(dict(config))


def gated(handler: Handler) -> Callable[[Message, Context], Message]:
    """Let a handler's reply out through the client's gate, and nothing else.

    Any fault becomes a refusal whose reason cannot quote private text.
    """

    @wraps(handler)
    def handle(message: Message, context: Context) -> Message:
        client: Client | None = None
        try:
            client = load_client(client_folder(context))
            check_refusals(client)
            content = _reply(handler, client, message)
        except ClientCrashError:
            raise
        except Exception as error:  # the boundary: nothing else may cross it
            content = refusal_content(refusal_message(client, error))
        return Message(content, reply_to=message)

    return handle


def _reply(handler: Handler, client: Client, message: Message) -> RecordDict:
    """Answer a request as far as the client's agreements, policy and drawn faults let it."""
    message_type, fields = message.metadata.message_type, parse_request(message.content)
    rules = REQUESTS[request_kind(message_type)]
    if client.config.secure_aggregation and rules.is_individual:
        raise ReleaseError(
            expected(
                "query", message_type, "ask for a sum over clients", "secure_aggregation = false"
            )
        )
    fault = sample_fault(client.config, rules.fault_stages, fields)
    if fault == "crash-before":
        raise ClientCrashError(fault)
    kind = request_kind(message_type, fields.get("set"))
    number = int(fields.get(ROUND, 0))
    client = replace(client, round=number) if kind == "codistill" else client.at_round(number)
    with open_gate(client, fields) as gate:
        gate.authorize(kind, fields)
        content = gate.release_reply(kind, handler(client, fields), fields)
    return content if fault is None else inject_fault(client, fault, content)


@app.query("describe")
@gated
def describe(client: Client, fields: Fields) -> RecordDict:
    """Say who this is and how many private rows it holds."""
    return description_content(client.describe())


@app.query("send_public_data")
@gated
def receive_texts(client: Client, fields: Fields) -> RecordDict:
    """Take a block of the public texts that the server sends."""
    return metrics_content(client.receive_texts(fields))


@app.query("labeled")
@gated
def receive_labeled(client: Client, fields: Fields) -> RecordDict:
    """Take a block of the server's labeled rows, which the teacher learns before its own."""
    return metrics_content(store_labeled_chunk(client, fields))


@app.train("teacher")
@gated
def train(client: Client, fields: Fields) -> RecordDict:
    """Train the private teacher."""
    return metrics_content(ClassifierClient(client).train())


@app.train("codistill")
@gated
def learn_from_consensus(client: Client, fields: Fields) -> RecordDict:
    """Let the teacher learn from what all clients answered, or say why it does not.

    That it does not is no fault: it answers in this round too, as it did before. A digest is label
    probabilities, or ``beta``: a student's topics.
    """
    try:
        teacher = _with_topics(client) if "beta" in fields else ClassifierClient(client)
        return metrics_content(teacher.learn_from_consensus(fields))
    except (PolicyError, ReleaseError) as error:
        facts = {REFUSED: str(error), REFUSED_KEY: error.key, REFUSED_CODE: error.code}
        return description_content(
            {name: " ".join(text.split()) for name, text in facts.items() if text}
        )


@app.query("predict")
@gated
def predict(client: Client, fields: Fields) -> Release:
    """Release label probabilities for a block of a public set."""
    rows = (int(fields["start"]), int(fields["stop"]))
    return ClassifierClient(client).release_predictions(
        str(fields["set"]), rows, str(fields["transfer_id"])
    )


@app.query("bias")
@gated
def release_bias(client: Client, fields: Fields) -> Release:
    """Release the bias vector."""
    return ClassifierClient(client).release_bias(str(fields["transfer_id"]))


@app.query("density_ratio")
@gated
def release_density_ratios(client: Client, fields: Fields) -> Release:
    """Release how much likelier each public row is among the private rows."""
    return ClassifierClient(client).release_density_ratios(
        str(fields["transfer_id"]), str(fields["test_id"])
    )


@app.query("send_consensus")
@gated
def receive_consensus(client: Client, fields: Fields) -> RecordDict:
    """Take a block of the consensus on the labels of the transfer set."""
    return metrics_content(ClassifierClient(client).receive_consensus(fields))


@app.query("follow_up")
@gated
def follow_up(client: Client, fields: Fields) -> Release:
    """Release subclasses or embeddings for a block of the transfer set."""
    rows = (int(fields["start"]), int(fields["stop"]))
    return ClassifierClient(client).release_follow_up(fields, rows, str(fields["transfer_id"]))


@app.query("send_student")
@gated
def receive_student(client: Client, fields: Fields) -> RecordDict:
    """Take a block of the finished student, and measure it once all of it is there."""
    return metrics_content(store_student_chunk(client, fields))


@app.evaluate("student")
@gated
def evaluate_student(client: Client, fields: Fields) -> RecordDict:
    """Tell the student's measures on the client's own test rows."""
    return metrics_content(read_student_metrics(client))


@app.evaluate("teacher")
@gated
def evaluate(client: Client, fields: Fields) -> RecordDict:
    """Measure the teacher on the client's own test rows."""
    return metrics_content(ClassifierClient(client).evaluate())


@app.query("secagg_keys")
@gated
def advertise_keys(client: Client, fields: Fields) -> RecordDict:
    """Offer fresh public keys for a secure aggregation."""
    return description_content(
        SecureAggregationClient.from_request(client, fields).advertise_keys()
    )


@app.query("secagg_shares")
@gated
def share_secrets(client: Client, fields: Fields) -> RecordDict:
    """Seal shares of this client's mask for every other one."""
    return description_content(
        SecureAggregationClient.from_request(client, fields).share_secrets(fields)
    )


@app.query("secagg_masked")
@gated
def predict_masked(client: Client, fields: Fields) -> Release:
    """Release weighted label probabilities under masks that vanish in the sum."""
    return SecureAggregationClient.from_request(client, fields).predict_masked(fields)


@app.query("secagg_unmask")
@gated
def reveal_shares(client: Client, fields: Fields) -> RecordDict:
    """Give the shares that open the sum, once."""
    return description_content(
        SecureAggregationClient.from_request(client, fields).reveal_shares(fields)
    )


@app.query("vocabulary")
@gated
def release_words(client: Client, fields: Fields) -> Release:
    """Release the words that enough private documents hold."""
    return _with_topics(client).release_word_counts(fields)


@app.train("topics")
@gated
def train_topics(client: Client, fields: Fields) -> RecordDict:
    """Train the private topic model on the agreed vocabulary."""
    return metrics_content(_with_topics(client).train(fields))


@app.query("topics")
@gated
def predict_topics(client: Client, fields: Fields) -> Release:
    """Release what the topic model says: a summary, or a block of the public documents."""
    topics = _with_topics(client)
    return (
        topics.release_summary(fields)
        if fields["part"] == "summary"
        else topics.release_predictions(fields)
    )


@app.evaluate("topics")
@gated
def evaluate_topics(client: Client, fields: Fields) -> RecordDict:
    """Measure the topic model on held-out documents."""
    return metrics_content(_with_topics(client).evaluate(fields))


def _with_topics(client: Client) -> TopicClient:
    from .topics.client import load_topic_client  # noqa: PLC0415  # imports the text encoders

    return load_topic_client(client)
