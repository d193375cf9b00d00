"""The ClientApp, which hands every request to the handlers of a deployed client."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from flwr.app import ConfigRecord, Context, Message, RecordDict
from flwr.clientapp import ClientApp

from fedkd._utils.host_process import own_process
from fedkd.app.deploy.reply_times import coarse_reply_time
from fedkd.app.engines import apps
from fedkd.errors import PolicyError
from fedkd.federation.deployment_settings import PROTOCOL_VERSION
from fedkd.federation.protocol.messages import (
    Failure,
    description_content,
    parse_request,
    refusal_content,
)
from fedkd.federation.protocol.roster import Roster
from fedkd.federation.requests import REQUESTS
from fedkd.flower.job import JOIN
from fedkd.flower.node import JoinError, Node, NodeDirectory, logger

STATE = "fedkd"  # the record in `context.state` that names the joined run
# Even the type of an error in loading or approving can depend on the private data.
_WITHHELD = Failure("The request failed. See the node's log.", "DataError", code="withheld")


Mod = Callable[[Message, Context, Callable[[Message, Context], Message]], Message]


def client_app(load_node: Callable[[Context], Node], mods: Sequence[Mod] = ()) -> ClientApp:
    """Return a Flower ClientApp that replies to :func:`run_server`.

    A node only serves the steps of its own scenario that its policy allows. It draws noise from a
    secret key, and records every release in its ledger. Errors that could quote its data, including
    those of ``load_node``, are logged and never sent.

    Args:
        load_node: Returns the :class:`Node` for a Flower context. It is called for every message,
            so it should load a trained teacher rather than fit one.
        mods: Flower mods, which wrap every handler.

    Example:
        >>> def load_node(context):
        ...     name = context.node_config["name"]
        ...     options = {"num_samples": 800, "policy": {"epsilon": 3.0}}
        ...     return Node(scenario, rows, name=name, folder="~/fedkd-node", **options)
        >>> app = client_app(load_node)
    """

    def handle(message: Message, context: Context) -> Message:
        with own_process():  # As a decorator, it would keep Ray from pickling the app.
            try:
                directory = NodeDirectory(load_node(context))
                if message.metadata.message_type != JOIN:
                    return _serve(directory, message, context)
                content = _join(directory, message, context)
            except JoinError as error:  # The server does not retry a `PolicyError`.
                failure = replace(Failure.from_error(error), error=PolicyError.__name__)
                content = refusal_content(failure)
            except Exception:  # Flower would send the exception's text to the server.
                logger.exception("The request %s failed.", message.metadata.message_type)
                content = refusal_content(_WITHHELD)
            return Message(content, reply_to=message)

    app = ClientApp(mods=list(mods))
    decorators = {"train": app.train, "query": app.query, "evaluate": app.evaluate}
    served = {name for request in REQUESTS.values() for name in request.message_types}
    for message_type in (JOIN, *served):
        category, _, action = message_type.partition(".")
        decorators[category](action)(handle)
    return app


def _join(directory: NodeDirectory, message: Message, context: Context) -> RecordDict:
    """Reply with the node's entry in the roster, after joining any job that the request names."""
    fields = parse_request(message.content)
    if fields.get("protocol") != PROTOCOL_VERSION:
        text = "The server and this node run incompatible versions of fedkd. Upgrade the older one."
        raise JoinError(text, code="version_mismatch")
    if "job" in fields:
        roster = Roster.model_validate_json(str(fields["roster"]))
        context.state[STATE] = ConfigRecord({"run": directory.join(roster, str(fields["job"]))})
    return description_content({"member": directory.enroll().model_dump_json()})


def _serve(directory: NodeDirectory, message: Message, context: Context) -> Message:
    """Call a deployed client's handler, with none of the server's run config."""
    if STATE not in context.state:  # Joining applies the node's current settings and policy.
        raise JoinError("This node has not joined a job in this Flower run.", code="not_approved")
    run = str(context.state.config_records[STATE]["run"])
    state = directory.state
    own = Context(
        context.run_id, context.node_id, {"data-dir": str(state)}, RecordDict(), {"run-folder": run}
    )
    with directory.serving(run), coarse_reply_time(state, run, message):
        return apps.client_app()(message, own)
