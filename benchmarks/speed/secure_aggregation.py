"""CPU time of secure aggregation with 100 and 1,000 deployed clients, of whom 10% drop out.

Runs the real server, client sessions, policies, signatures and ledgers in one process, on random
integers of the size of Banking77's class sums. Only enrollment and the network are left out.
Clients drop out after sharing their secrets, so their masks must be reconstructed.

    python -m benchmarks.speed.secure_aggregation [NUM_CLIENTS ...]
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from unittest.mock import patch

import numpy as np
from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from clients.app import app
from clients.client import Client
from clients.secure_aggregation import SecureAggregationClient
from clients.simulation.faults import ClientCrashError
from fedkd._utils.arrays import Int64Array
from fedkd._utils.files import read_json_or_none, write_json, write_text
from fedkd.app.deploy.certificates import make_node_key
from fedkd.app.engines.inline import InlineGrid
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.client_config import ClientConfig, write_agreement
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.federation.protocol.receipts import ClientRegistry
from fedkd.federation.protocol.release import Release
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.spec import ModelSpec
from server.requests import RequestDispatcher
from server.secure_aggregation import SecureAggregationServer
from server.store import PublicSet

RESULTS = Path(__file__).parents[1] / "results" / "secure_aggregation.json"
RUN, SHAPE = "job/0", (77, 65)


def enroll(root: Path, names: Collection[str]) -> dict[str, Client]:
    """Create deployed clients that know each other's node keys and have approved a job."""
    clients = {}
    for name in names:
        folder = root / name / "state" / RUN
        write_text(folder.parent / JOB_FILE, "{}")
        key = make_node_key(root / name / "node.key", name)
        write_text(root / "peers" / f"{name}.pub", key.decode())
        (root / name / "peers").symlink_to(root / "peers")
        config = ClientConfig(
            name,
            0,
            ("a", "b"),
            ModelSpec(model="bow"),
            "float32",
            "mean",
            1,
            "texts",
            secure_aggregation=True,
            deployed=True,
            declared_samples=1,
        )
        config.write(folder)
        write_policy(folder, PrivacyPolicy())
        consent = "allow_without_dp = true\n"
        write_text(root / name / "policy.toml", consent)
        write_agreement(folder.parents[1], consent, [RUN])
        clients[name] = Client(folder, config)
    return clients


def measure(root: Path, inputs: dict[str, Int64Array], dropped: set[str]) -> dict[str, float]:
    """Sum the inputs of enrolled clients, verify the result and return its cost."""
    names, seconds, sizes = sorted(inputs), dict.fromkeys(inputs, 0.0), Counter[str]()
    rows, width = inputs[names[0]].shape
    public = PublicSet("transfer", [""] * rows, rows)

    def contribute(client: Client, fields: Fields) -> Release:
        session = SecureAggregationClient.from_request(client, fields)
        release = Release("masked", {}, public.id, "", (0, rows), applied_mechanism="none")
        return session.mask(release, inputs[client.config.name])

    class DeployedApp(ClientApp):
        def __call__(self, message: Message, context: Context) -> Message:
            name, start = names[int(context.node_config["partition-id"])], time.thread_time()
            if name in dropped and message.metadata.message_type == "query.secagg_masked":
                raise ClientCrashError
            state = str(root / name / "state")
            node = Context(
                1, context.node_id, {"data-dir": state}, RecordDict(), context.run_config
            )
            reply = app(message, node)
            seconds[name] += time.thread_time() - start
            return reply

    grid = InlineGrid(DeployedApp(), len(names), {"run-folder": RUN})
    nodes = dict(zip(names, grid.get_node_ids(), strict=True))
    write_text((root / "server" / RUN).with_name(JOB_FILE), "{}")
    dispatcher = RequestDispatcher(grid, RunDirectory(root / "server" / RUN), 0, 3600, nodes=nodes)
    keys = {name: root / "peers" / f"{name}.pub" for name in names}
    dispatcher.registry = ClientRegistry(keys, root / "server")
    server = SecureAggregationServer(dispatcher, public, names, {}, PrivacyPolicy(), 1)
    start = time.process_time()
    with patch("clients.app.release_masked", contribute):
        total, survivors = server.run("", width)
    elapsed = time.process_time() - start
    assert set(survivors) == set(names) - dropped
    assert np.array_equal(total.astype(np.int32), sum(inputs[name] for name in survivors))
    for record in dispatcher.folder.records("wire"):
        sizes[record["client"]] += record["bytes"]
    return {
        "cpu_seconds": round(elapsed, 2),
        "median_client_seconds": round(float(np.median(list(seconds.values()))), 3),
        "max_client_seconds": round(max(seconds.values()), 3),
        "median_client_bytes": int(np.median(list(sizes.values()))),
        "max_client_bytes": max(sizes.values()),
    }


def main() -> None:
    """Measure each federation size and update the results file."""
    for count in map(int, sys.argv[1:] or (100, 1000)):
        rng, names = np.random.default_rng(0), [f"client-{i:04d}" for i in range(count)]
        inputs = {name: rng.integers(-(2**16), 2**16, SHAPE) for name in names}
        with tempfile.TemporaryDirectory() as folder:
            enroll(Path(folder), names)
            result = {str(count): measure(Path(folder), inputs, set(names[::10]))}
        print(result)
        write_json(RESULTS, (read_json_or_none(RESULTS) or {}) | result)


if __name__ == "__main__":
    main()
