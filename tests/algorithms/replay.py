"""Put the clients, queries and settings of a real run into a ``MemoryFederation``."""

from pathlib import Path

import numpy as np

from clients.client import load_client
from fedkd.algorithms import Algorithm
from fedkd.app.scenario.load import load_scenario
from fedkd.federation.run_directory import RunDirectory
from fedkd.models import parse_model, parse_teacher
from tests.memory_federation import MemoryClient, MemoryFederation


def in_memory(
    run: RunDirectory, folder: Path, algorithm: Algorithm | None = None
) -> MemoryFederation:
    """Return a federation that is ready to repeat a run, or to run another ``algorithm``.

    If the run has a student, it must have started from the generator's classifier alone.
    """
    plan = load_scenario(run.scenario).plan
    loaded = [load_client(run.client(index)) for index in range(plan.clients.count)]
    clients = {}
    for client in loaded:
        model = parse_teacher(client.config.teacher, "teacher")
        clients[client.config.name] = MemoryClient(client.num_samples, client.local_data(), model)
    facts = loaded[0].config.algorithm.facts
    options = {"queries": run.public_inputs("transfer")} if facts.num_queries else {}
    if plan.has_student:
        (file,) = run.transfer_predictions.glob("*/probs.npy")
        options["classifier"] = np.load(file)
        options["model"] = parse_model(plan.student, "student")
        options["method"] = plan.methods[0]
    return MemoryFederation(algorithm or plan.algorithm, clients, facts, folder, **options)
