"""Check that two versions of fedkd give bitwise identical results on a small run of each protocol.

    python -m benchmarks.speed.reproducibility record OUTPUT [--checkout DIR] [--only NAME ...]
    python -m benchmarks.speed.reproducibility compare OUTPUT OTHER

``record`` runs the scenarios through the CLI of the checkout in DIR (default: this one). It writes
the runs and ``bits.json``, with hashes, metrics and the ledger's totals, to OUTPUT.
``compare`` prints the differences and exits with status 1 if there are any. Results depend on the
hardware, so record both versions on the same machine. To record an earlier commit, use
``git worktree add ../before COMMIT`` and pass ``--checkout ../before``.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import tomli_w

ROOT = Path(__file__).resolve().parents[2]
BOW = {"model": "bow", "epochs": 4}
MOODS = {
    "seeds": [0],
    "data": {
        "source": "generated:moods",
        "domain_column": "domain",
        "max_samples": 800,
        "transfer": {"from": "train", "max_samples": 150, "num_augmented": 0},
    },
    "labels": {"geometry": "coordinates"},
    "clients": {"count": 4, "partition": {"by": "domain"}},
    "teacher": BOW,
    "student": BOW,
    "method": [{"name": "knot", "objective": "sum"}, {"name": "cross-entropy"}],
    "run": {"chunk_size": 64},
}
SMALL_TRANSFORMER = {
    "model": "transformer",
    "num_layers": 1,
    "hidden_size": 16,
    "num_heads": 2,
    "vocab_size": 300,
    "max_length": 32,
    "epochs": 1,
}
POLICIES: list[dict[str, Any]] = [
    {"mechanism": {"name": "none"}},
    *({"epsilon": 8, "mechanism": {"name": name}} for name in ("dp-sgd", "pate")),
]
MLP = {"model": "mlp", "hidden_sizes": [32], "learning_rate": 0.01, "max_steps": 40}
ANCHORED = {
    "data": {"source": "generated:clusters", "max_samples": 800, "transfer": {"max_samples": 300}},
    "labels": {},
    "clients": {"count": 4, "partition": {"by": "dirichlet", "alpha": 0.5}},
    "teacher": MLP,
    "student": MLP,
    "method": [{"name": "knot"}],
    "run": {"chunk_size": 200, "baselines": False},
}
TOPIC_CLUSTERS = {
    "data": {"source": "generated:topics"},
    "labels": {},
    "clients": {"count": 3},
    "topics": {"student": {"num_topics": 6}},
    "method": [{"name": "topics"}],
    "run": {"baselines": False},
}
SECURE = {"privacy": {"secure_aggregation": True}}
SCENARIOS: dict[str, dict[str, Any]] = {
    "anchored": ANCHORED,
    "anchored-secure": ANCHORED | SECURE,
    "anchored-mixed": ANCHORED
    | {
        "algorithm": {"bounded": True, "clients_per_round": 2},
        "release": {"encoding": "uint8"},
        "teacher": MLP | {"override": [{"clients": [1], "hidden_sizes": [8]}]},
        "privacy": {
            "override": [{"clients": [0], "allow": ["defaults", "-anchored_rounds", "-validation"]}]
        },
    },
    "private": {
        "data": MOODS["data"] | {"transfer": {"max_samples": 150}},
        "algorithm": {"rounds": 2},
        "privacy": {"epsilon": 8},
    },
    "one-shot-secure": ANCHORED | SECURE | {"algorithm": {"name": "one-shot"}},
    "consensus": ANCHORED | {"algorithm": {"name": "consensus", "rounds": 2}},
    "consensus-secure": ANCHORED | SECURE | {"algorithm": {"name": "consensus", "rounds": 2}},
    "topic-clusters": TOPIC_CLUSTERS,
    "topic-clusters-secure": TOPIC_CLUSTERS | SECURE,
    "probabilities": {
        "teacher": BOW | {"override": [{"clients": [1], "hidden_size": 8}]},
        "method": [
            *({"name": "knot", "objective": o} for o in ("sum", "mixture", "barycenter")),
            {"name": "knot", "objective": "sum", "weights": "norm"},
            {"name": "knot", "objective": "sum", "weights": "bias"},
            *({"name": name} for name in ("cross-entropy", "kd", "symmetric-kl")),
        ],
    },
    "published": {
        "teacher": BOW | {"override": [{"clients": [1], "hidden_size": 8}]},
        "algorithm": [{"name": "fedmd"}, {"name": "ds-fl"}],
        "method": {},
    },
    "embeddings": {
        "data": {
            "source": "generated:clusters",
            "domain_column": "domain",
            "transfer": {"from": "transfer", "max_samples": 150},
        },
        "labels": {},
        "clients": {"count": 3},
        "teacher": {"model": "mlp", "hidden_sizes": [16], "max_steps": 40, "batch_size": 64},
        "student": {"model": "mlp", "hidden_sizes": [16], "max_steps": 40, "batch_size": 64},
        "method": [
            {"name": "lelp"},
            {"name": "lelp", "splitter": "pca", "beta": 1.0},
            {"name": "embedding-distillation"},
        ],
    },
    "secure": {
        "method": [{"name": "knot", "objective": "mixture"}, {"name": "cross-entropy"}],
        "privacy": {"secure_aggregation": True},
    },
    "arms": {
        "method": [{"name": "cross-entropy"}],
        "sweep": {"grid": {"privacy": [{"delta": 1e-4} | policy for policy in POLICIES]}},
    },
    "faulty": {
        "data": MOODS["data"]
        | {
            "transfer": {
                "from": "train",
                "max_samples": 150,
            }
        },
        "clients": {"count": 4, "quorum": 2, "partition": {"by": "domain"}},
        "teacher": BOW | {"override": [{"clients": [3]} | SMALL_TRANSFORMER]},
        "release": {"encoding": "top-k", "top_k": 3},
        "faults": {"rate": 0.15, "kinds": ["drop", "nan", "corrupt", "replay"]},
        "run": {"chunk_size": 64, "max_retries": 2},
    },
    "topics": {
        "data": {"source": "generated:topics", "transfer": {"from": "train", "max_samples": 120}},
        "labels": {},
        "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.5}},
        "topics": {
            "teacher": {"num_topics": 6, "hidden_sizes": [20], "epochs": 6, "batch_size": 32},
            "student": {"num_topics": 6, "hidden_sizes": [20], "epochs": 10, "batch_size": 16},
        },
        "method": [{"name": "topics"}, {"name": "topics", "control": "undistilled"}],
    },
    "ray": {"run": {"chunk_size": 64, "backend": "ray", "resources": {"num_cpus": 1}}},
    "machines": {"run": {"chunk_size": 4096}},
}


def write_scenario(folder: Path, name: str) -> Path:
    """Write a scenario file that stores its runs under ``folder``."""
    values = {key: value for key, value in (MOODS | SCENARIOS[name]).items() if value != {}}
    if "topics" in values:
        values = {key: value for key, value in values.items() if key not in ("teacher", "student")}
    values["run"] = values["run"] | {"output_dir": str(folder / "runs")}
    if "epsilon" in json.dumps(values):
        values["run"]["seeded_noise"] = True
    file = folder / f"{name}.toml"
    file.write_text(tomli_w.dumps({"name": name, **values}), encoding="utf-8")
    return file


def command(checkout: Path, folder: Path, *arguments: object) -> None:
    """Run the ``fedkd`` CLI from ``checkout`` and append its output to ``folder/log.txt``."""
    argv = [
        sys.executable,
        "-c",
        "from fedkd.app.cli.app import main; main()",
        *map(str, arguments),
    ]
    paths = os.pathsep.join([str(checkout), os.environ.get("PYTHONPATH", "")])
    with (folder / "log.txt").open("a", encoding="utf-8") as log:
        log.write(f"$ fedkd {' '.join(map(str, arguments))}\n")
        log.flush()
        subprocess.run(
            argv,
            cwd=folder,
            env=os.environ | {"PYTHONPATH": paths},
            stdout=log,
            stderr=subprocess.STDOUT,
            check=True,
        )


def collect_fingerprints(folder: Path) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield a run identifier with its hashes, metrics and ledger totals for each result file."""
    # Configuration hashes change with every new key, so identify runs by sweep trial index.
    points = {
        point["config_hash"]: index
        for file in folder.rglob("sweep.json")
        for index, point in enumerate(json.loads(file.read_text(encoding="utf-8"))["trials"])
    }
    for file in sorted(folder.rglob("result.json")):
        result = json.loads(file.read_text(encoding="utf-8"))
        fields = {key: result[key] for key in ("hashes", "methods", "baselines")}
        parts = file.parent.relative_to(folder).parts
        yield (
            "/".join(
                str(points.get(p, 0)) if re.fullmatch("[0-9a-f]{12,}", p) else p for p in parts
            ),
            fields | {"ledger": ledger_totals(file.with_name("ledger.jsonl"))},
        )


def ledger_totals(file: Path) -> dict[str, dict[str, float]]:
    """Return each client's number of answered queries and its ε, which no wire format changes."""
    totals: dict[str, dict[str, float]] = {}
    for entry in map(json.loads, file.read_text(encoding="utf-8").splitlines()):
        own = totals.setdefault(entry["client"], {"queries": 0, "epsilon": 0})
        start, stop = entry["row_range"] or (0, 0)
        own["queries"] += stop - start
        own["epsilon"] = max(own["epsilon"], entry["epsilon_spent"] or 0)
    return totals


def record(folder: Path, checkout: Path, only: list[str]) -> None:
    """Run the scenarios and write ``bits.json``."""
    folder.mkdir(parents=True, exist_ok=True)
    for name in only or SCENARIOS:
        print(name, flush=True)
        file = write_scenario(folder, name)
        shutil.rmtree(folder / "runs" / name, ignore_errors=True)
        command(checkout, folder, "sweep" if "sweep" in SCENARIOS[name] else "run", file, "--quiet")
        if name == "machines":
            options = ("--scenario", file, "--allow-without-dp")
            command(checkout, folder, "deploy", "demo", "deployment", *options)
    fingerprints = dict(collect_fingerprints(folder))
    (folder / "bits.json").write_text(
        json.dumps(fingerprints, indent=1, sort_keys=True), encoding="utf-8"
    )
    print(f"{len(fingerprints)} results in {folder / 'bits.json'}")


def compare(one: Path, other: Path) -> int:
    """Print the differences between two recordings and return 1 if there are any, else 0."""
    first, second = (
        json.loads((folder / "bits.json").read_text(encoding="utf-8")) for folder in (one, other)
    )
    differences = 0
    for path in sorted(first.keys() | second.keys()):
        if path not in first or path not in second:
            print(f"{path}: only in {one if path in first else other}")
            differences += 1
            continue
        for key, value in first[path].items():
            if value != second[path][key]:
                print(f"{path}: {key} differ")
                differences += 1
    print(f"{len(first)} results compared, {differences} differences")
    return min(differences, 1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    actions = parser.add_subparsers(dest="action", required=True)
    recording = actions.add_parser("record")
    recording.add_argument("folder", type=Path)
    recording.add_argument("--checkout", type=Path, default=ROOT)
    recording.add_argument("--only", nargs="*", default=[], choices=list(SCENARIOS))
    comparing = actions.add_parser("compare")
    comparing.add_argument("folder", type=Path)
    comparing.add_argument("other", type=Path)
    options = parser.parse_args()
    if options.action == "compare":
        return compare(options.folder, options.other)
    record(options.folder.resolve(), options.checkout.resolve(), options.only)
    return 0


if __name__ == "__main__":
    sys.exit(main())
