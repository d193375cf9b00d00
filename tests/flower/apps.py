"""A user's Flower app with three skewed nodes, on an in-process grid."""

from copy import deepcopy
from dataclasses import replace

import numpy as np
import pandas as pd
from flwr.app import Message

from fedkd.app.engines.inline import InlineGrid
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import parse_request, request_content
from fedkd.flower import Node, client_app, run_server

CLASSES = ["no", "yes"]
LIMITS = {"minimum": -1, "maximum": 1}
SCHEMA = {"fields": [{"name": name, "type": "number", "constraints": LIMITS} for name in "ab"]}
MODEL = {"model": "mlp", "hidden_sizes": [16], "max_steps": 60, "learning_rate": 0.03}
ONE_ROUND = {"allow_without_dp": True}
POLICY = ONE_ROUND | {"allow": ["defaults", "exact_statistics", "validation", "anchored_rounds"]}


def table(size, seed, positive=0.5):
    """Return rows whose class is the sign of ``a + b``, with about this fraction of positives."""
    rng = np.random.default_rng(seed)
    rows = pd.DataFrame(rng.uniform(-1, 1, (4 * size, 2)), columns=["a", "b"])
    is_positive = rows.a + rows.b > 0
    rows["label"] = np.where(is_positive, "yes", "no")
    return rows[rng.random(4 * size) < np.where(is_positive, positive, 1 - positive)][:size]


SITES = [table(300, seed, positive) for seed, positive in enumerate([0.2, 0.5, 0.8])]
TEST = table(500, 7)
ROWS = table(200, 9)[["a", "b"]]
COMMON = {
    "labels.keep": CLASSES,
    "clients.count": 3,
    "clients.evaluate_student": False,
}
MODELS = {"student": MODEL, "teacher": MODEL}
SYNTHETIC = COMMON | MODELS | {"algorithm.rounds": 2, "algorithm.bounded": True}
SYNTHETIC["data"] = {"schema": SCHEMA, "transfer": {"from": "synthetic", "max_samples": 200}}
PUBLIC = COMMON | MODELS | {"data": {"source": ROWS, "labeled": False, "input_type": "table"}}
PUBLIC["data"]["transfer"] = {"num_augmented": 0}
ONE_SHOT = PUBLIC | {"algorithm.name": "one-shot"}


def accuracy(student) -> float:
    return float((student.predict(TEST[["a", "b"]]) == TEST.label).mean())


class PolledGrid(InlineGrid):
    """Like Flower's own grids, it takes messages, and later hands out their replies."""

    replies = ()

    def push_messages(self, messages):
        self.replies = list(self.send_and_receive(messages))
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, reply_to_message_ids):
        return self.replies


class App:
    """The server and nodes of one federation, and the requests of its latest Flower run."""

    def __init__(self, root, scenario, sites=SITES, **options):
        self.root = root
        self.scenario = scenario
        options = {"num_samples": 300, "policy": POLICY} | options
        self.nodes = [
            Node(deepcopy(scenario), rows, name=f"site-{k}", folder=root / f"site-{k}", **options)
            for k, rows in enumerate(sites)
        ]
        self.connect()

    def change(self, index, **changes):
        self.nodes[index] = replace(self.nodes[index], **changes)

    def connect(self, *mods, run_config=()):
        """Start a new Flower run."""

        def record(message, context, call_next):
            if context.node_config["partition-id"] == 0:
                self.requests.append(
                    (message.metadata.message_type, parse_request(message.content))
                )
            return call_next(message, context)

        self.requests = []
        app = client_app(lambda c: self.nodes[c.node_config["partition-id"]], [record, *mods])
        self.grid = PolledGrid(app, len(self.nodes), dict(run_config))
        return self

    def run(self, overrides=(), **options):
        overrides = {"run.output_dir": self.root / "server", **dict(overrides)}
        return run_server(self.grid, self.scenario, overrides, **options)

    def request(self, message_type, **fields):
        """Return the fields of the first node's last request of this kind."""
        sent = [f for kind, f in self.requests if kind == message_type]
        return [f for f in sent if fields.items() <= f.items()][-1]

    def ask(self, message_type, fields):
        """Send a request to the first node."""
        message = Message(request_content(fields), self.grid.get_node_ids()[0], message_type)
        (reply,) = self.grid.send_and_receive([message])
        return reply.content

    def ledger(self, index=0):
        return list(read_ledger(self.nodes[index].folder / "state" / "ledger.jsonl"))
