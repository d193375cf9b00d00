"""Secure aggregation with the real server, sessions, policies and signatures, in one process.

Clients drop out after sharing their secrets, so their masks must be reconstructed.
"""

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
from fedkd._utils.files import write_json, write_text
from fedkd.app.deploy.certificates import make_node_key
from fedkd.app.engines.inline import InlineGrid
from fedkd.federation.agreement import write_agreement
from fedkd.federation.client_config import AlgorithmJob, ClientConfig
from fedkd.federation.facts import Facts
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.federation.protocol.receipts import ClientRegistry
from fedkd.federation.protocol.release import Release
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.spec import ModelSpec
from server.release_store import PublicSet
from server.requests import RequestDispatcher
from server.steps.secure_sums import SecureAggregationServer

RUN = "job/0"


def enroll(root: Path, names: Collection[str], *, requires_dp: bool = False) -> dict[str, Client]:
    """Create deployed clients that know each other's node keys and have approved a job."""
    job = {"clients": list(names)}
    write_json((root / "server" / RUN).with_name(JOB_FILE), job)
    clients = {}
    for name in names:
        folder = root / name / "state" / RUN
        write_json(folder.parent / JOB_FILE, job)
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
            requires_dp=requires_dp,
            deployed=True,
            declared_samples=1,
            algorithm=AlgorithmJob({"name": "one-shot"}, Facts(2, 1), ModelSpec()),
        )
        config.write(folder)
        write_policy(folder, PrivacyPolicy())
        consent = "allow_without_dp = true\n"
        write_text(root / name / "policy.toml", consent)
        write_agreement(folder.parents[1], consent, [RUN])
        clients[name] = Client(folder, config)
    return clients


def check_sum(root: Path, inputs: dict[str, Int64Array], dropped: set[str]) -> None:
    """Sum the inputs of enrolled clients and verify the result."""
    names = sorted(inputs)
    rows, width = inputs[names[0]].shape
    public = PublicSet("transfer", [""] * rows, rows)

    def contribute(client: Client, fields: Fields) -> Release:
        session = SecureAggregationClient.from_request(client, fields)
        release = Release("masked", {}, public.id, "", (0, rows), applied_mechanism="none")
        return session.mask(release, inputs[client.config.name])

    class DeployedApp(ClientApp):
        def __call__(self, message: Message, context: Context) -> Message:
            name = names[int(context.node_config["partition-id"])]
            if name in dropped and message.metadata.message_type == "train.step":
                raise ClientCrashError
            state = str(root / name / "state")
            node = Context(
                1, context.node_id, {"data-dir": state}, RecordDict(), context.run_config
            )
            return app(message, node)

    grid = InlineGrid(DeployedApp(), len(names), {"run-folder": RUN})
    nodes = dict(zip(names, grid.get_node_ids(), strict=True))
    dispatcher = RequestDispatcher(grid, RunDirectory(root / "server" / RUN), 0, 3600, nodes=nodes)
    keys = {name: root / "peers" / f"{name}.pub" for name in names}
    dispatcher.registry = ClientRegistry(keys, root / "server")
    server = SecureAggregationServer(
        dispatcher, public, names, {}, PrivacyPolicy(), 1, fields={"step": "predict_transfer"}
    )
    with patch("clients.app.serve_step", contribute):
        total, survivors = server.run("", width)
    assert set(survivors) == set(names) - dropped
    assert np.array_equal(total.astype(np.int32), sum(inputs[name] for name in survivors))
