"""What :mod:`benchmarks.speed.gpu` compares fedkd with. The split is in the working directory.

Each function imports what it needs, since its process is timed with its imports.
"""
# ruff: noqa: PLC0415

import json
import sys
import timeit
from contextlib import suppress
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pandas as pd

if TYPE_CHECKING:
    from benchmarks.baselines.fine_tuning import Network

PLAIN_BATCH_SIZE = 16  # as in fedkd
FEDAVG_BATCH_SIZE = 32
MAX_FEDAVG_ROUNDS = 12
NUM_ROUNDS = 2  # after the first teachers, as in fedkd
REPEATS = 3


class _AccurateEnough(Exception):  # noqa: N818
    """Ends Flower's rounds."""


def export(scenario_file: str, *changes: str) -> dict[str, Any]:
    """Write the texts and labels of a scenario's first seed."""
    from fedkd.app.run.task_type import get_task
    from fedkd.app.scenario.load import load_scenario

    scenario = load_scenario(Path(scenario_file), changes)
    data: Any = get_task(scenario).preflight(scenario, [0])[0].federation

    def table(rows: Any) -> pd.DataFrame:
        return pd.DataFrame({"text": list(rows.inputs), "label": rows.label})

    for index, client in enumerate(data.clients):
        table(client.train).to_parquet(f"site-{index}.parquet")
    pd.concat([table(client.test) for client in data.clients]).to_parquet("test.parquet")
    public = list(data.transfer.inputs)[: len(data.transfer) - data.num_augmented]
    pd.DataFrame({"text": public}).to_parquet("public.parquet")
    return {"num_public": len(public), "num_augmented": data.num_augmented}


@cache
def _network(checkpoint: str, folder: Path, batch_size: int) -> Network:
    import torch

    from benchmarks.baselines.fine_tuning import Network

    torch.manual_seed(0)
    num_classes = pd.read_parquet(folder / "test.parquet")["label"].nunique()
    network = Network(checkpoint, num_classes, batch_size)
    return network.to("cuda" if torch.cuda.is_available() else "cpu")


def _score(network: Network, folder: Path) -> dict[str, float]:
    test = pd.read_parquet(folder / "test.parquet")
    probs = network.predict_proba(test["text"]).numpy()
    labels = test["label"].to_numpy()
    return {
        "accuracy": float(np.mean(probs.argmax(axis=1) == labels)),
        "nll": float(-np.log(probs[np.arange(len(probs)), labels]).mean()),
    }


def plain(checkpoint: str) -> dict[str, Any]:
    """Distill the sites' teachers, and refine the student in rounds, all in one process."""
    from benchmarks.baselines.fine_tuning import distill, refine

    folder = Path.cwd()
    sites = [pd.read_parquet(file) for file in sorted(folder.glob("site-*.parquet"))]
    public = pd.read_parquet("public.parquet")["text"]
    student = distill(_network(checkpoint, folder, PLAIN_BATCH_SIZE), sites, public)
    for _ in range(NUM_ROUNDS):
        student = refine(student, sites, public)
    return _score(student, folder)


def _train(message: Any, context: Any) -> Any:
    import torch
    from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict

    config = message.content["config"]
    folder = Path(config["folder"])
    network = _network(config["checkpoint"], folder, FEDAVG_BATCH_SIZE)
    network.load_state_dict(message.content["arrays"].to_torch_state_dict())
    site = pd.read_parquet(folder / f"site-{context.node_config['partition-id']}.parquet")
    network.fit(site["text"], torch.tensor(site["label"].to_numpy()), 1)
    metrics = MetricRecord({"num-examples": len(site)})
    content = RecordDict({"arrays": ArrayRecord(network.state_dict()), "metrics": metrics})
    return Message(content, reply_to=message)


def flower(checkpoint: str, accuracy: str) -> dict[str, Any]:
    """Run Flower's stock FedAvg, with all sites on the GPU at once, until it has this accuracy."""
    from fedkd.app.engines.private_ray import private_ray  # isort: skip  # turns telemetry off

    import torch
    from flwr.app import ArrayRecord, ConfigRecord
    from flwr.clientapp import ClientApp
    from flwr.serverapp import ServerApp
    from flwr.serverapp.strategy import FedAvg
    from flwr.simulation import run_simulation

    folder = Path.cwd()
    count = len(list(folder.glob("site-*.parquet")))
    history: list[dict[str, float]] = []
    client = ClientApp()
    client.train()(_train)
    server = ServerApp()

    @server.main()
    def main(grid: Any, _: Any) -> None:
        network = _network(checkpoint, folder, FEDAVG_BATCH_SIZE)

        def evaluate(number: int, arrays: Any) -> None:
            if number:
                network.load_state_dict(arrays.to_torch_state_dict())
                history.append(_score(network, folder))
                if history[-1]["accuracy"] >= float(accuracy):
                    raise _AccurateEnough

        strategy = FedAvg(fraction_evaluate=0, min_train_nodes=count, min_available_nodes=count)
        config = ConfigRecord({"folder": str(folder), "checkpoint": checkpoint})
        initial = ArrayRecord(network.state_dict())
        with suppress(_AccurateEnough):
            strategy.start(
                grid, initial, MAX_FEDAVG_ROUNDS, train_config=config, evaluate_fn=evaluate
            )

    backend: Any = {
        "init_args": {"include_dashboard": False},
        "client_resources": {"num_cpus": 1, "num_gpus": torch.cuda.is_available() / count},
    }
    with private_ray():
        run_simulation(server, client, count, backend_config=backend)
    return history[-1] | {"accuracy_by_round": [round(x["accuracy"], 4) for x in history]}


def predict(student: str) -> dict[str, Any]:
    """Return the seconds that fedkd and a pipeline take for the test texts, and for one of them."""
    import fedkd  # isort: skip  # turns telemetry off

    from transformers import pipeline

    texts = pd.read_parquet("test.parquet")["text"].tolist()
    classify = pipeline("text-classification", student, truncation=True, batch_size=128)
    functions = {"fedkd": fedkd.load_student(student).predict_proba, "pipeline": classify}
    return {
        f"{name}, {len(samples)} texts": round(
            min(timeit.repeat(partial(function, samples), number=1, repeat=REPEATS)), 4
        )
        for samples in (texts, texts[:1])
        for name, function in functions.items()
    }


if __name__ == "__main__":
    # Under its real name, this module is imported by Ray's workers, which then keep their network.
    module = import_module("benchmarks.speed.peers.fine_tuning")
    print(json.dumps(getattr(module, sys.argv[1])(*sys.argv[2:])))
