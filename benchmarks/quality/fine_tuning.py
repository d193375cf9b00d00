"""Three sites fine-tune MiniLM, with fedkd and in plain Transformers."""

import json
import sys
import time
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd

import fedkd
from benchmarks.evidence import Record, grid
from benchmarks.experiment import Experiment, Results, format_mean, format_table
from benchmarks.speed.processes import measure_process
from benchmarks.suite.cases import SEEDS, data_dir
from fedkd.models.hf.hub import resolve_model_dir

CHECKPOINT = "sentence-transformers/all-MiniLM-L6-v2"
MODEL = {"model": "transformer", "name": CHECKPOINT}
NUM_SITES = 3
NUM_PRIVATE = 120
NUM_PUBLIC = 150
ROWS = {
    "fedkd": "fedkd",
    "distill": "A plain script that distills once",
    "fedavg": "A plain FedAvg, which shares weights",
}


def split(rows: pd.DataFrame, seed: int) -> tuple[list[pd.DataFrame], pd.DataFrame]:
    """Return the sites' texts, with Dirichlet(1) shares of each class, and the public texts."""
    rows = rows[["text", "label"]].sample(frac=1, random_state=seed)
    private = rows[:NUM_PRIVATE]
    rng = np.random.default_rng(seed)
    shares = {label: rng.dirichlet(np.ones(NUM_SITES)) for label in sorted(set(rows["label"]))}
    owners = np.array([rng.choice(NUM_SITES, p=shares[label]) for label in private["label"]])
    public = rows[NUM_PRIVATE : NUM_PRIVATE + NUM_PUBLIC][["text"]]
    return [private[owners == site] for site in range(NUM_SITES)], public


def train(data: Path, run: str, seed: int) -> Record:
    """Return a model's test scores, and the CPU time of its training without imports."""
    import sentence_transformers  # noqa: F401, PLC0415
    import torch  # noqa: PLC0415

    from benchmarks.baselines.fine_tuning import Network, distill, fedavg  # noqa: PLC0415

    sites, public = split(pd.read_csv(data / "train.csv"), seed)
    test = pd.read_csv(data / "test.csv")
    fit = fedkd.fit  # imports most of fedkd
    start = time.process_time()
    if run == "fedkd":
        options = {"public": public, "share": "probabilities", "n_jobs": 1, "progress": False}
        model = fit(sites, "label", teachers=MODEL, student=MODEL, **options).student
    else:
        torch.manual_seed(seed)
        model = Network(str(resolve_model_dir(CHECKPOINT)), test["label"].nunique())
        model = fedavg(model, sites) if run == "fedavg" else distill(model, sites, public["text"])
    seconds = time.process_time() - start
    probs = np.asarray(model.predict_proba(test["text"]), np.float64)
    labels = test["label"].to_numpy()
    return {
        "training_seconds": round(seconds, 1),
        "accuracy": round(np.mean(probs.argmax(axis=1) == labels), 4),
        "nll": round(-np.log(probs[np.arange(len(probs)), labels]).mean(), 4),
    }


def measure(case: str, run: str, seed: int) -> Record:
    """Call :func:`train` on one thread with an empty cache, and add its peak memory."""
    resolve_model_dir(CHECKPOINT)  # The process is offline.
    command = [sys.executable, "-m", __name__, str(data_dir().resolve() / case), run, str(seed)]
    with TemporaryDirectory() as folder:
        costs, output = measure_process(command, Path(folder), OMP_NUM_THREADS="1")
    return json.loads(output.splitlines()[-1]) | {"peak_gb": costs["peak_gb"]}


def _table(results: Results) -> str:
    lines = []
    for run, title in ROWS.items():
        records = results.of("snips", run)
        seconds, memory = (
            fmean(r[key] for r in records) for key in ("training_seconds", "peak_gb")
        )
        scores = (format_mean([r[key] for r in records]) for key in ("accuracy", "nll"))
        lines.append([title, f"{seconds:.0f}", f"{memory:.1f}", *scores])
    return format_table(["", "CPU seconds", "Peak memory, GB", "Accuracy", "Log loss"], lines)


EXPERIMENT = Experiment(
    "fine-tuning", grid(case=["snips"], seed=SEEDS, run=ROWS), measure, {"fine-tuning": _table}
)

if __name__ == "__main__":
    print(json.dumps(train(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))))
