"""Individual measurements that ``benchmarks/speed/engines.py`` runs in separate processes.

python benchmarks/speed/engine_metrics.py NAME NUM_CLIENTS DIR OUTPUT.json
"""

# ruff: noqa: PLC0415  (import time is part of the measurement)
from __future__ import annotations

import json
import resource
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

REPEATS = 15
SAMPLES_PER_CLIENT = 8
Metrics = dict[str, Any]


def scenario(out: str, clients: int, backend: str = "inline") -> Any:
    """Build a small scenario with bag-of-words teachers and 200 synthetic transfer samples."""
    from fedkd.app.scenario.load import parse_scenario

    return parse_scenario(
        {
            "name": "light",
            "data": {
                "source": "generated:moods",
                "transfer": {"from": "train", "max_samples": 200},
            },
            "clients": {"count": clients, "partition": {"by": "iid"}},
            "teacher": {"epochs": 2, "num_features": 1024},
            "student": {"epochs": 2},
            "method": [{"name": "cross-entropy", "weights": "uniform"}],
            "run": {"output_dir": out, "backend": backend, "resources": {"num_cpus": 1}},
        }
    )


def start_inline(out: str, clients: int) -> Metrics:
    """Time the quickstart scenario from the first import to the first request."""
    start = time.perf_counter()
    from fedkd.app.experiment.runner import run_scenario
    from fedkd.app.scenario.load import load_scenario

    class ReachedError(Exception):
        pass

    def tap(*_: object) -> None:
        raise ReachedError

    quick = load_scenario("quickstart", [f'run.output_dir="{out}"'])
    try:
        run_scenario(quick, on_message=tap)
    except ReachedError:
        return {"seconds": time.perf_counter() - start}
    raise RuntimeError("no request was sent")


def rounds(grid: Any, clients: int, kind: str, first: float) -> Metrics:
    """Time the first round trip to all clients and the mean of subsequent round trips."""
    from flwr.app import ConfigRecord, Message, RecordDict

    while len(nodes := list(grid.get_node_ids())) < clients:
        time.sleep(0.01)

    def round_trip() -> float:
        content = [RecordDict({"request": ConfigRecord({"request_id": "x"})}) for _ in nodes]
        messages = [Message(c, n, kind) for c, n in zip(content, nodes, strict=True)]
        begin = time.perf_counter()
        replies = list(grid.send_and_receive(messages))
        if len(replies) != clients or any(reply.has_error() for reply in replies):
            raise RuntimeError("a reply is missing")
        return time.perf_counter() - begin

    round_trip()
    first_reply = time.perf_counter() - first
    round_trip()  # Flower's actors import the app with their first message
    seconds = sorted(round_trip() for _ in range(REPEATS))
    # Use the mean because Flower polls every 0.1 s, which quantizes individual round times.
    return {"first_reply": first_reply, "round": sum(seconds) / REPEATS, "rounds": seconds}


def echo_plain(out: str, clients: int) -> Metrics:
    """Time the echo app with Flower's ``run_simulation`` on Ray."""
    from flwr.serverapp import ServerApp
    from flwr.simulation import run_simulation

    from benchmarks.speed.echo import app

    start = time.perf_counter()
    metrics: Metrics = {}
    server = ServerApp()

    @server.main()
    def main(grid: Any, context: Any) -> None:
        metrics.update(rounds(grid, clients, "query.echo", start))

    resources: Any = {"num_cpus": 1.0, "num_gpus": 0.0}
    quiet: Any = {"log_to_driver": False, "logging_level": "ERROR"}
    run_simulation(
        server, app, clients, backend_config={"client_resources": resources, "init_args": quiet}
    )
    return metrics | {"seconds": time.perf_counter() - start}


def echo_ours(out: str, clients: int) -> Metrics:
    """Time the echo app on fedkd's Ray engine."""
    from benchmarks.speed.echo import app
    from fedkd.app.experiment.prepare import prepare_run
    from fedkd.app.experiment.runner import open_engine

    ours = scenario(out, clients, "ray")
    folder = prepare_run(ours, 0)
    start = time.perf_counter()
    with open_engine(ours, client_app=app) as grid_for:
        grid = grid_for(folder, {"seed": 0, "run-folder": str(folder.root.resolve())})
        metrics = rounds(grid, clients, "query.echo", start)
    return metrics | {"seconds": time.perf_counter() - start}


def light_inline(out: str, clients: int) -> Metrics:
    """Time ``describe`` and echo requests on the inline engine."""
    from benchmarks.speed.echo import app as echo
    from clients.simulation.app import app
    from fedkd.app.engines.inline import InlineGrid
    from fedkd.app.experiment.prepare import prepare_run

    folder = prepare_run(scenario(out, clients), 0)
    config: Any = {"seed": 0, "run-folder": str(folder.root.resolve())}
    start = time.perf_counter()
    ours = rounds(InlineGrid(app, clients, config), clients, "query.describe", start)
    plain = rounds(InlineGrid(echo, clients, config), clients, "query.echo", start)
    return {"round": ours["round"], "echo": plain["round"]}


def many_inline(out: str, clients: int) -> Metrics:
    """Measure the time per stage and the peak memory, in GB, of a complete inline run."""
    from fedkd._utils.files import read_json
    from fedkd._utils.progress import disable_progress
    from fedkd.app.experiment.runner import run_scenario

    light = scenario(out, clients)
    data = light.data.model_copy(update={"source": corpus(out, clients)})
    light = light.model_copy(update={"data": data})
    start, used = time.perf_counter(), time.process_time()
    with disable_progress():
        finished = run_scenario(light)
    seconds, cpu = time.perf_counter() - start, time.process_time() - used
    stages = read_json(finished.seeds[0].result)["seconds"]
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e9
    return {"clients": clients, "seconds": seconds, "cpu": cpu, "stages": stages, "memory": peak}


def corpus(out: str, clients: int) -> dict[str, str]:
    """Write a synthetic corpus: 8 samples per client, 200 transfer samples and 200 test samples.

    The test size is fixed because every client predicts on the full test set; scaling it with the
    number of clients would make the cost quadratic.
    """
    rng = np.random.default_rng(0)
    moods = ("angry", "calm", "glad", "sad")
    files = {}
    for split, num_samples in (("train", clients * SAMPLES_PER_CLIENT + 200), ("test", 200)):
        file = Path(out) / f"{split}.jsonl"
        with file.open("w", encoding="utf-8") as target:
            for _ in range(num_samples):
                mood = int(rng.integers(len(moods)))
                picked = rng.integers(0, 500, 12) + 400 * mood * rng.integers(0, 2, 12)
                text = " ".join(f"word{i}" for i in picked)
                target.write(json.dumps({"text": text, "label": moods[mood]}) + "\n")
        files[split] = str(file)
    return files


BENCHMARKS: dict[str, Callable[[str, int], Metrics]] = {
    function.__name__: function
    for function in (start_inline, echo_plain, echo_ours, light_inline, many_inline)
}


if __name__ == "__main__":
    name, clients, out, output_file = sys.argv[1:]
    Path(output_file).write_text(json.dumps(BENCHMARKS[name](out, int(clients))))
