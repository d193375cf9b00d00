"""The Flower ClientApp, where every request from the server enters a client.

The server can ask a client to ``describe`` itself, ``send`` it an input, ask it to take a ``step``,
or run the handshake of secure aggregation. Each handler is wrapped by :func:`gated`, so that the
privacy gate (:mod:`clients.gate`) checks the request and the reply. An exception becomes a refusal
without private details (:mod:`clients.refusals`).

Do not add a message type for a new algorithm. Declare its steps in an
:class:`~fedkd.federation.algorithm.Algorithm`, and ``send`` and ``step`` will serve them.
"""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import lru_cache, partial, wraps
from pathlib import Path

from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from fedkd._utils.compute_settings import use_runtime
from fedkd._utils.files import unsynced_writes
from fedkd._utils.heartbeat import ACTIVITY
from fedkd._utils.host_process import NO_AUTOLOGGING
from fedkd._utils.progress import label_stages
from fedkd.app.scenario.own_code import open_flower_run
from fedkd.cache.memory import bypass_memory_caches
from fedkd.errors import LedgerError, rescope_error_key
from fedkd.federation.agreement import check_agreement
from fedkd.federation.decision_entries import record_request_refusal
from fedkd.federation.protocol.compression import compress_reply
from fedkd.federation.protocol.fields import (
    GENERATOR_FIELD,
    Fields,
)
from fedkd.federation.protocol.messages import (
    ROUND,
    Failure,
    description_content,
    metrics_content,
    parse_request,
    refusal_content,
)
from fedkd.federation.protocol.release import Release
from fedkd.federation.protocol.request_fields import CheckedFields
from fedkd.federation.releases.steps import StatisticSums
from fedkd.federation.requests import request_kind
from fedkd.federation.step import Step
from fedkd.models.featurized import isolate_samples
from fedkd.models.modules.recorded_outputs import only_log_changed_outputs
from fedkd.models.training.checkpoints import checkpointing
from fedkd.models.training.divergence import tolerate_divergence

from .client import Client, load_client
from .gate import open_gate
from .public_sets import accept_generator
from .received_inputs import receive_input
from .refusals import check_plugins_are_unchanged, check_refusals, refusal_message, step_id
from .secure_aggregation import SecureAggregationClient
from .step_runner import requested_step, serve_step
from .teachers.approved_files import approved_teacher

app = ClientApp()
Handler = Callable[[Client, Fields], Release | RecordDict]


def client_folder(context: Context) -> Path:
    """Return the directory of the client that this Flower node represents.

    In a deployment, the node's ``data-dir`` has a subdirectory for each approved job and
    seed, and other runs are refused. In a simulation, the directory is inside the run directory.
    """
    run_folder = str(context.run_config["run-folder"])
    data_dir = context.node_config.get("data-dir")
    if data_dir is None:
        index = int(str(context.node_config["partition-id"]))
        config = tuple(sorted(context.run_config.items()))
        folder = Path(run_folder) if run_folder else _resolve_run_dir(context.run_id, config)
        return folder / "clients" / f"{index:04d}"
    state = Path(str(data_dir))
    run = "/".join(run_folder.split("/")[-2:])
    check_agreement(state, run)
    return state / run


@lru_cache(maxsize=8)
def _resolve_run_dir(run: int, config: tuple[tuple[str, object], ...]) -> Path:
    """Resolve the run directory from the scenario file, cached per Flower run ID."""
    values = dict(config)
    with open_flower_run(values, run) as scenario:
        return scenario.folder(int(str(values["seed"])))


def gated(handler: Handler) -> Callable[[Message, Context], Message]:
    """Wrap a request handler to enforce the privacy policy and redact private data from errors."""

    @wraps(handler)
    def handle(message: Message, context: Context) -> Message:
        client: Client | None = None
        asked = ""
        try:
            client = load_client(client_folder(context))
            if not client.config.deployed:  # It has no operator who could edit the policy.
                client = replace(client, known_policy=client.policy)
            asked = step_id(client, message)
            check_refusals(client, asked)
            check_plugins_are_unchanged(client)
            content = compress_reply(_reply(handler, client, message))
        except Exception as error:  # Flower would send the raw exception text to the server.
            has_data_dir = "data-dir" in context.node_config
            failure = refusal_message(client, error, has_data_dir=has_data_dir, step=asked)
            if not isinstance(error, LedgerError):  # Leave a damaged ledger as it was found.
                _record_refusal(context, message, failure)
            content = refusal_content(failure)
        return Message(content, reply_to=message)

    return handle


def _record_refusal(context: Context, message: Message, failure: Failure) -> None:
    """Enter a refusal in a deployed client's ledger. In a simulation, only the server logs it."""
    state = context.node_config.get("data-dir")
    if state is not None:
        run_folder = str(context.run_config.get("run-folder"))
        message_type = message.metadata.message_type
        record_request_refusal(Path(str(state)).parent, run_folder, message_type, failure.reason)


def _reply(handler: Handler, client: Client, message: Message) -> RecordDict:
    """Select the round's teacher, authorize the request, handle it and release the reply."""
    message_type = message.metadata.message_type
    fields = CheckedFields(parse_request(message.content))
    kind = request_kind(message_type)
    index = int(fields.get(ROUND, 0))
    asked = requested_step(client, fields) if kind == "step" else kind
    has_new_teacher = isinstance(asked, Step) and asked.changes_teacher
    client = replace(client, round=index) if has_new_teacher else client.at_round(index)
    if isinstance(asked, Step) and isinstance(asked.release, StatisticSums):
        client = client.for_statistics()
    activity = ACTIVITY.busy() if message_type.startswith("train.") else nullcontext()
    with activity, label_stages(client.config.name), open_gate(client, fields) as gate:
        gate.authorize(asked, fields)
        generator = fields.get(GENERATOR_FIELD)
        if isinstance(generator, bytes):
            accept_generator(client.folder, client.config, generator)
        with approved_teacher(client) if kind == "step" else nullcontext():
            reply = _handle(handler, client, fields)
        return gate.release_reply(asked, reply, fields)


def _handle(handler: Handler, client: Client, fields: Fields) -> Release | RecordDict:
    """Call a handler on the client's hardware, resuming any interrupted training."""

    def inputs() -> object:
        return client.config, client.policy, client.round, client.data_hash

    has_deployed_dp = client.config.deployed and client.policy.protected_unit
    with (
        isolate_samples() if has_deployed_dp else nullcontext(),
        bypass_memory_caches() if has_deployed_dp else nullcontext(),
        tolerate_divergence() if client.config.deployed else nullcontext(),
        # A deployed client must remember what it has pinned, even after a power failure.
        nullcontext() if client.config.deployed else unsynced_writes(),
        NO_AUTOLOGGING,
        use_runtime(client.config.runtime),
        only_log_changed_outputs(enabled=client.config.deployed),
        checkpointing(client.folder, inputs),
        rescope_error_key("model", "teacher"),
    ):
        return handler(client, fields)


@app.query("describe")
@gated
def describe(client: Client, fields: Fields) -> RecordDict:
    """Report the client's name, sample count and teacher type."""
    return description_content(client.describe())


@app.train("send")
@gated
def send(client: Client, fields: Fields) -> RecordDict:
    """Store a chunk of an input of the algorithm's steps."""
    return metrics_content(receive_input(client, fields))


@app.train("step")
@gated
def step(client: Client, fields: Fields) -> Release | RecordDict:
    """Take a step of the algorithm's schedule, and return its release."""
    return serve_step(client, fields)


# The handshake of secure aggregation. `SecureAggregationClient` documents each message.
_HANDSHAKE: dict[str, Callable[[SecureAggregationClient, Fields], Fields]] = {
    "secagg_keys": lambda session, _: session.advertise_keys(),
    "secagg_shares": lambda session, fields: session.share_secrets(fields),
    "secagg_confirm": lambda session, fields: session.confirm(fields),
    "secagg_unmask": lambda session, fields: session.reveal_shares(fields),
}


def _handshake(action: str, client: Client, fields: Fields) -> RecordDict:
    session = SecureAggregationClient.from_request(client, fields)
    return description_content(_HANDSHAKE[action](session, fields))


for _action in _HANDSHAKE:
    app.query(_action)(gated(partial(_handshake, _action)))
