"""A request dispatcher connected to three scripted clients."""

from collections.abc import Callable
from pathlib import Path

from flwr.app import Context, Message, RecordDict

from fedkd.algorithms import Facts
from fedkd.algorithms.one_shot import OneShot
from fedkd.app.engines.inline import InlineGrid
from fedkd.federation.facts import TeacherRequests
from fedkd.federation.protocol.messages import parse_request
from fedkd.federation.run_directory import RunDirectory
from server.requests import Request, RequestDispatcher
from tests.errors import events

Reply = Callable[[str, dict[str, object]], RecordDict]
CLIENTS = ("a", "b", "c")


def dispatcher(tmp_path: Path, reply: Reply, retries: int = 2) -> RequestDispatcher:
    """Create a dispatcher whose clients respond with ``reply(client, fields)``."""

    def app(message: Message, context: Context) -> Message:
        client = CLIENTS[int(str(context.node_config["partition-id"]))]
        return Message(reply(client, dict(parse_request(message.content))), reply_to=message)

    grid = InlineGrid(app, len(CLIENTS), {})  # type: ignore[arg-type]
    nodes = dict(zip(CLIENTS, grid.get_node_ids(), strict=True))
    return RequestDispatcher(grid, RunDirectory(tmp_path), retries, 60.0, nodes=nodes)


def failures(server: RequestDispatcher, field: str = "key") -> list[str | None]:
    """Return one field of every failed reply in the event log."""
    return [event[field] for event in events(server.folder, event="unusable reply")]


def step_request(client: str, name: str, request_id: str, **options: int) -> Request:
    """Return a request for one of the steps of independent teachers."""
    schedule = OneShot().checked_schedule(Facts(2, 2, teachers=TeacherRequests(5, evaluates=True)))
    return Request(client, "train.step", request_id, step=schedule.kinds[name], **options)
