"""What LELP gains over tuned distillation: generated sets and heads on sentence embeddings.

    python -m benchmarks.lelp_gain --data FOLDER --encoder MODEL \\
        --json benchmarks/results/lelp_gain.json

``FOLDER/<set>/{train,test}.csv`` hold sst2, clinc150 and goemotions. Their texts are embedded once
(``--vectors`` keeps that), so teachers and students are small networks on the same frozen encoder.
clinc150 is brought to two labels and goemotions to four: what is merged hides inside a label, and
is known to the oracle alone. ``--only`` takes some settings; their results replace those in the
file. :mod:`benchmarks.lelp_fine_tuned` adds teachers whose whole encoder was trained.
"""

from __future__ import annotations

import argparse
import csv
import json
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w
import torch

import fedkd
from fedkd._utils.files import read_json
from fedkd.metrics.intervals import paired_difference
from fedkd.models import classifier
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.run_directory import RunDirectory
from fedkd.training import trainer

MAX_ROWS = {"train": 14_000, "test": 2500}
LEISURE = ("travel", "kitchen_and_dining", "home", "small_talk", "auto_and_commute")
POSITIVE = (
    "admiration amusement approval caring desire excitement gratitude joy love optimism pride"
)
AMBIGUOUS = "confusion curiosity realization surprise"
STEPS = {"max_steps": 400, "batch_size": 64, "learning_rate": 5e-3}
STUDENT = {"model": "mlp", "hidden_sizes": [64]} | STEPS
LARGE_TEACHER = {"model": "mlp", "hidden_sizes": [256, 64], "max_steps": 500, "batch_size": 128}
LARGE_TEACHER |= {"learning_rate": 2e-3, "weight_decay": 1e-4}
METHODS: tuple[dict[str, Any], ...] = (
    {"name": "kd", "display_name": "kd"},
    {"name": "lelp", "display_name": "joint", "objective": "joint", "beta": 1.0},
    {"name": "lelp", "display_name": "sums", "label_head": "none"},
    {"name": "lelp", "display_name": "label head", "label_head": "separate"},
    {"name": "lelp", "display_name": "tuned", "label_head": "tuned"},
    {"name": "lelp", "display_name": "random split", "label_head": "tuned", "splitter": "random"},
    {"name": "lelp", "display_name": "oracle", "label_head": "none", "splitter": "oracle"},
)


@dataclass(frozen=True)
class Setting:
    """Where the rows come from, how many are transferred, and who teaches."""

    source: str
    transfer: int
    seeds: int = 5
    clients: int = 3


SETTINGS = {
    "clusters": Setting("generated:clusters", 300, seeds=8, clients=1),
    "clusters-100": Setting("generated:clusters", 100, seeds=8, clients=1),
    "digits": Setting("generated:digits", 150, seeds=8, clients=1),
    "sst2": Setting("sst2", 500),
    "sst2-2000": Setting("sst2", 2000),
    "clinc150": Setting("clinc150", 300),
    "goemotions": Setting("goemotions", 500),
}


def coarse_label(name: str, row: dict[str, str], names: list[str]) -> tuple[str, str]:
    """Return the label of a row of a set, and what hides inside it."""
    if name == "clinc150":
        return "leisure" if row["domain"] in LEISURE else "business", row["domain"]
    fine = names[int(row["label"])]
    if name == "sst2":
        return fine, ""
    groups = {"positive": [*POSITIVE.split(), "relief"], "ambiguous": AMBIGUOUS.split()}
    groups["neutral"] = ["neutral"]
    return next((group for group, inside in groups.items() if fine in inside), "negative"), fine


def write_vectors(name: str, data: Path, encoder: str, vectors: Path) -> Path:
    """Write a set as ``{train,test}.npz`` of embeddings, labels and hidden labels."""
    folder = vectors / name
    if (folder / "test.npz").is_file():  # written last
        return folder
    names = json.loads((data / name / "labels.json").read_text(encoding="utf-8"))
    draw = np.random.default_rng(0)
    for split, most in MAX_ROWS.items():
        from fedkd.models.hf.sentence_encoder import load_sentence_encoder  # noqa: PLC0415

        with (data / name / f"{split}.csv").open(encoding="utf-8", newline="") as file:
            rows = list(csv.DictReader(file))
        order = np.sort(draw.permutation(len(rows))[:most])
        texts = [rows[index]["text"] for index in order]
        labels = [coarse_label(name, rows[index], names) for index in order]
        folder.mkdir(parents=True, exist_ok=True)
        np.savez(
            folder / f"{split}.npz",
            text=np.array(texts),
            x=load_sentence_encoder(encoder, 128).encode(texts),
            y=np.array([label for label, _ in labels]),
            domain=np.array([fine for _, fine in labels]),
        )
    return folder


def scenario_values(
    name: str, setting: Setting, options: argparse.Namespace, out: Path
) -> dict[str, Any]:
    """Return a scenario as the tables of its file."""
    generated, source = setting.source.startswith("generated:"), setting.source
    if not generated:
        source = str(write_vectors(source, options.data, options.encoder, options.vectors))
    hidden = generated or setting.source != "sst2"
    data: dict[str, Any] = {
        "source": source,
        "transfer": {"from": "transfer" if generated else "train", "max_samples": setting.transfer},
    }
    if not generated:
        data["max_samples"] = setting.transfer + 3000
    if hidden:
        data["domain_column"] = "domain"
    teacher: dict[str, Any] = LARGE_TEACHER if generated else {"model": "mlp"}
    return {
        "name": name,
        "seeds": list(range(setting.seeds)),
        "data": data,
        "clients": {"count": setting.clients},
        "teacher": teacher,
        "student": STUDENT,
        "release": {"encoding": "float32"},
        "aggregation": {"prior_correction": "none"},
        "method": [m for m in METHODS if hidden or m["display_name"] != "oracle"],
        "run": {"output_dir": str(out)},
    }


def accuracies(folder: RunDirectory) -> dict[str, float]:
    """Return the accuracy of every student, of the joint one as it was answered before too."""
    result = read_json(folder.result)
    found = {name: figures["accuracy"] for name, figures in result["methods"].items()}
    if "ensemble" in result["baselines"]:
        found["teachers together"] = result["baselines"]["ensemble"]["accuracy"]
    student = classifier.load_classifier(folder.student("joint"), folder.root / "cache")
    assert isinstance(student, MarginalizedClassifier)
    untempered = replace(student, layout=replace(student.layout, temperature=1.0))
    lines = (folder.public / "test.jsonl").read_text(encoding="utf-8").splitlines()
    answers = trainer.predict_proba(untempered, [json.loads(line)["text"] for line in lines])
    with np.load(folder.test_labels) as truth:
        found["joint, answered at 1"] = float((answers.argmax(axis=1) == truth["test"]).mean())
    return found


def summary(seeds: list[dict[str, float]]) -> dict[str, Any]:
    """Return accuracies by method in per cent, and their differences from tuned distillation."""
    plain = [100 * seed["kd"] for seed in seeds]
    table = {}
    for name in seeds[0]:
        values = [100 * seed[name] for seed in seeds]
        difference = paired_difference(values, plain)
        half = difference.interval.half_width or 0.0
        table[name] = {
            "accuracy": round(float(np.mean(values)), 2),
            "minus kd": f"{difference.interval.mean:+.2f} ± {half:.2f}",
            "won": f"{difference.num_higher}/{len(seeds)}",
            "by seed": [round(value, 2) for value in values],
        }
    return table


def markdown(results: dict[str, Any]) -> str:
    """Return all settings as one table: accuracy of ``kd``, then differences from it."""
    names = list(dict.fromkeys(name for table in results.values() for name in table))
    lines = ["| minus kd | " + " | ".join(results) + " |", "|---" * (len(results) + 1) + "|"]
    for name in names:
        cells = [
            ""
            if name not in table
            else f"{table[name]['accuracy']:.2f}"
            if name == "kd"
            else f"{table[name]['minus kd']} ({table[name]['won']})"
            for table in results.values()
        ]
        title = "kd, accuracy" if name == "kd" else name
        lines.append(f"| {title} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def options_parser(description: str) -> argparse.ArgumentParser:
    """Return the options that both benchmarks of LELP share."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--encoder", required=True, help="folder or name of a sentence encoder")
    parser.add_argument("--vectors", type=Path, default=Path(tempfile.gettempdir()) / "vectors")
    parser.add_argument("--json", type=Path, required=True)
    return parser


def keep_results(file: Path, name: str, seeds: list[dict[str, float]]) -> None:
    """Write a setting's results beside the others in the file, and print them all."""
    results = (read_json(file) if file.is_file() else {}) | {name: summary(seeds)}
    text = json.dumps(results, indent=1, ensure_ascii=False)
    file.write_text(text + "\n", encoding="utf-8")
    print(markdown(results), flush=True)


def main() -> None:
    parser = options_parser(__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="*", choices=SETTINGS, default=list(SETTINGS))
    options = parser.parse_args()
    torch.set_num_threads(1)
    for name in options.only:
        with tempfile.TemporaryDirectory() as folder:
            values = scenario_values(name, SETTINGS[name], options, Path(folder) / "runs")
            file = Path(folder) / "scenario.toml"
            file.write_text(tomli_w.dumps(values), encoding="utf-8")
            finished = fedkd.run(fedkd.load_scenario(file))
            keep_results(options.json, name, [accuracies(seed) for seed in finished.seeds])


if __name__ == "__main__":
    main()
