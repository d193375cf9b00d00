"""A skewed federation on which anchored rounds help, and clients that misbehave in them."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from clients.simulation.app import app
from clients.simulation.faults import ClientCrashError
from fedkd._utils.files import read_json
from fedkd.algorithms.anchored import TEACHING, VALIDATION
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result
from tests.end_to_end.hostile import Corruption
from tests.errors import events
from tests.federation.step_requests import request_stage
from tests.wire import expand

# Twenty clusters in two classes, which one Gaussian per class cannot describe.
DATA = {"source": "generated:clusters", "max_samples": 800, "transfer": {"max_samples": 300}}
CLIENTS = {"count": 4, "partition": {"by": "dirichlet", "alpha": 0.5}}
FAST = {"model": "mlp", "hidden_sizes": [32], "learning_rate": 0.01, "max_steps": 40}
SECURE = {"secure_aggregation": True}


def skewed(out: Path, **changes: Any) -> Scenario:
    """Return the federation with two rounds of small models. ``changes`` replace entire tables."""
    values = {
        "name": "skewed",
        "seeds": [0],
        "data": DATA,
        "clients": CLIENTS,
        "teacher": FAST,
        "student": FAST,
        "method": [{"name": "cross-entropy"}],
        "algorithm": {"rounds": 2},
        "run": {"output_dir": str(out), "max_retries": 0},
    }
    return parse_scenario(values | changes)


def accuracy(folder: RunDirectory) -> float:
    """Return the final student's test accuracy."""
    return next(iter(read_result(folder).methods.values()))["accuracy"]


def round_accuracies(folder: RunDirectory) -> list[float]:
    """Return the test accuracy of student 0 and of each round's student."""
    return [next(iter(r["students"].values()))["accuracy"] for r in read_result(folder).rounds]


def held_out_losses(folder: RunDirectory) -> list[float | None]:
    return [record["held_out_loss"] for record in read_result(folder).rounds]


def kept_round(folder: RunDirectory) -> int:
    (index,) = (record["round"] for record in read_result(folder).rounds if record["kept"])
    return index


def step_dir(folder: RunDirectory, index: int, name: str = TEACHING) -> Path:
    """Return the directory in which the server keeps a step of a round."""
    return folder.at_round(index).round_dir / "steps" / name


def teachers(folder: RunDirectory, index: int) -> list[str]:
    """Return the clients whose anchored teachers count in a round."""
    return read_json(step_dir(folder, index) / "clients.json")


def validators(folder: RunDirectory, index: int) -> list[str]:
    """Return the clients whose validation of a round's student counts."""
    return read_json(step_dir(folder, index + 1, VALIDATION) / "clients.json")


def anchoring_clients(folder: RunDirectory) -> set[str]:
    """Return the clients that trained an anchored teacher in any round."""
    return {
        e["client"] for e in folder.records("ledger") if e["arrays"] and TEACHING in e["request"]
    }


def warned(folder: RunDirectory, code: str, **fields: Any) -> bool:
    return bool(events(folder, code=code, **fields))


class FaultyClient(ClientApp):
    """A ClientApp in which one client crashes on some requests, or corrupts its replies to them.

    Args:
        index: The client.
        is_affected: Selects requests by their step or message type, and their round.
        corrupt: Edits a reply in place. By default, the client crashes instead.
    """

    def __init__(
        self, index: int, is_affected: Callable[[str, int], bool], corrupt: Corruption | None = None
    ) -> None:
        super().__init__()
        self.index = index
        self.is_affected = is_affected
        self.corrupt = corrupt

    def __call__(self, message: Message, context: Context) -> Message:
        is_target = context.node_config["partition-id"] == self.index
        if not (is_target and self.is_affected(*request_stage(message))):
            return app(message, context)
        if self.corrupt is None:
            raise ClientCrashError
        reply = app(message, context)
        reply.content = expand(reply.content)
        self.corrupt(reply.content)
        return reply
