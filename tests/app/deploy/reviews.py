"""A tiny deployment on product reviews, whose coordinator has only unlabeled texts."""

import csv
import random
import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tomli_w

from tests.app.deploy.federation import init_deployment, set_policy

WORDS = {"bad": "awful poor broken dull", "good": "great fine lovely solid"}
THINGS = [
    "lamp",
    "sofa",
    "desk",
    "oven",
    "bike",
    "tent",
    "coat",
    "boot",
    "mug",
    "pan",
    "rug",
    "fan",
]
DP_SGD = "epsilon = 1\nmechanism = { name = 'dp-sgd', steps = 2 }\n"
PATE = "epsilon = 1\nmechanism = { name = 'pate', num_teachers = 2 }\n"
SCENARIO = """
name = "reviews"
data = { source = "public.csv", labeled = false, transfer.num_augmented = 0 }
labels.keep = ["bad", "good"]
teacher.epochs = 2
student.epochs = 2
method = [{ name = "cross-entropy" }]
"""


def reviews(count: int, seed: object) -> list[tuple[str, str]]:
    """Return distinct texts with alternating labels."""
    rng, labels = random.Random(str(seed)), [*WORDS] * count
    return [
        (" ".join([rng.choice(WORDS[label].split()), *rng.sample(THINGS, 5)]), label)
        for label in labels[:count]
    ]


def write_csv(file: Path, rows: Sequence[tuple[str, str]]) -> None:
    with file.open("w", newline="") as table:
        csv.writer(table).writerows([("text", "label"), *rows])


def configure(client: Path, **tables: Any) -> None:
    """Replace tables of ``client.toml``."""
    file = client / "client.toml"
    file.write_text(tomli_w.dumps(tomllib.loads(file.read_text()) | tables))


def deploy_reviews(root: Path, policy: str = "", names: Sequence[str] = ("a",)) -> Path:
    """Create a deployment in ``root`` and return the first client's directory."""
    file = root.with_suffix(".toml")
    file.write_text(f"{SCENARIO}clients.count = {len(names)}\n")
    init_deployment(root, names, "localhost", 8443, file)
    texts = [text for text, _ in reviews(100, "public")]
    (root / "server/public.csv").write_text("\n".join(["text", *texts]))
    for name in names:
        client = root / "clients" / name
        write_csv(client / "private.csv", reviews(40, name))
        write_csv(client / "test.csv", reviews(20, f"test {name}"))
        data = {"path": "private.csv", "test": "test.csv"}
        configure(client, data=data | {"num_samples": 50, "class_names": [*WORDS]})
        set_policy(client, policy)
    return root / "clients" / names[0]
