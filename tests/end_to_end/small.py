"""A small, fast scenario and helpers for end-to-end tests."""

import csv
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from flwr.app import Message
from flwr.clientapp import ClientApp

from fedkd._utils.files import read_json
from fedkd.app.engines.inline import MessageHook
from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import dump_scenario, parse_scenario
from fedkd.data.readers.generated import generate_moods
from fedkd.data.readers.tables import ColumnNames
from fedkd.federation.run_directory import RunDirectory
from tests.federation.step_requests import request_stage

BRIEF_TEACHER = {"model": "bow", "max_steps": 20}  # Anchored teachers ignore `epochs`.
MIXED_TEACHERS = {
    "model": "bow",
    "epochs": 4,
    "override": [
        {"clients": [1], "hidden_size": 8},
        {"clients": [2], "model": "callable", "function": "tests.custom_teacher:guess_moods"},
        {
            "clients": [3],
            "model": "transformer",
            "num_layers": 1,
            "hidden_size": 16,
            "num_heads": 2,
            "vocab_size": 300,
            "max_length": 32,
            "epochs": 1,
        },
    ],
}


def small(out: Path, *, public: bool = False, chunk_size: int = 500, **changes: Any) -> Scenario:
    """Return a four-client scenario on generated data. ``changes`` replace entire tables.

    It has 150 transfer and 1,000 test samples. Smaller chunks make a run several times slower.
    The transfer set is the default, a synthetic one, unless ``public`` asks for the papers'
    setting: real samples, and independent teachers without validation.
    """
    origin = {"from": "train", "num_augmented": 0} if public else {}
    values: dict[str, Any] = {
        "name": "small",
        "seeds": [0],
        "data": {
            "source": "generated:moods",
            "domain_column": "domain",
            "transfer": origin | {"max_samples": 150},
            "max_samples": 800,
        },
        "labels": {"geometry": "coordinates"},
        "clients": {"count": 4, "partition": {"by": "domain"}},
        "teacher": {"model": "bow", "epochs": 4},
        "student": {"model": "bow", "epochs": 4},
        "method": [{"name": "knot"}],
        "run": {"output_dir": str(out), "chunk_size": chunk_size},
    }
    if public:
        rounds = changes.get("algorithm", {})
        protocol = "consensus" if rounds and rounds.get("rounds") != 1 else "one-shot"
        changes["algorithm"] = {"name": protocol} | rounds
        if "one-shot" in (protocol, rounds.get("name")):  # Then one run serves both methods.
            values["method"].append({"name": "cross-entropy"})
    return parse_scenario(values | changes)


def brief(out: Path, **changes: Any) -> Scenario:
    """Return ``small`` with two short anchored rounds, for tests that compare several runs."""
    return small(out, **{"teacher": BRIEF_TEACHER, "algorithm": {"rounds": 2}} | changes)


def run(
    scenario: Scenario, *, tap: MessageHook | None = None, client_app: ClientApp | None = None
) -> RunDirectory:
    """Run the first seed, skipping the slower centralized baselines and the report."""
    scenario.forget_inputs()  # as `run_scenario` does
    with open_engine(scenario, tap, client_app) as grid_for:
        return run_seed(scenario, scenario.seeds[0], grid_for)


def write_server_csv(file: Path, extra: Sequence[tuple[str, str]] = ()) -> Path:
    """Write a labeled server dataset that is disjoint from the small scenario's data."""
    tables, _, _ = generate_moods(ColumnNames("text", "label", None))
    table = tables["train"]
    assert table.label is not None
    pairs = zip(table.inputs[:300], table.label[:300], strict=True)
    samples = [(f"{text} indeed", label) for text, label in pairs]
    with file.open("w", encoding="utf-8", newline="") as lines:
        csv.writer(lines).writerows([("text", "label"), *samples, *extra])
    return file


def same_result(one: RunDirectory, two: RunDirectory) -> bool:
    """Return whether two runs have identical teacher predictions, students and metrics."""
    first, second = read_json(one.result), read_json(two.result)
    return all(first[key] == second[key] for key in ("hashes", "methods", "baselines"))


# Runs the CLI with the default SIGINT handler, because background jobs inherit SIG_IGN.
COMMAND = (
    "import signal; signal.signal(signal.SIGINT, signal.default_int_handler); "
    "from fedkd.app.cli.app import main; main()"
)


class PowerCutError(BaseException):
    """A simulated crash of the server process."""


class Recorder:
    """A message hook that records (direction, step or message type, client node ID, payload)."""

    def __init__(self) -> None:
        self.messages: list[tuple[str, str, int, bytes]] = []
        self._asked: dict[int, str] = {}

    def __call__(self, direction: str, message: Message, data: bytes) -> None:
        metadata = message.metadata
        client = metadata.dst_node_id if direction == "down" else metadata.src_node_id
        if direction == "down":
            self._asked[client], _ = request_stage(message)
        self.messages.append((direction, self._asked[client], client, data))


def power_cut(after: int) -> MessageHook:
    """Return a message hook that crashes the server after ``after`` messages."""
    remaining = [after]

    def tap(direction: str, sent: Message, data: bytes) -> None:
        if remaining[0] == 0:
            raise PowerCutError
        remaining[0] -= 1

    return tap


def write_scenario(file: Path, scenario: Scenario) -> Path:
    """Write a scenario to a TOML file and return its path."""
    file.write_text(dump_scenario(scenario), encoding="utf-8")
    return file
