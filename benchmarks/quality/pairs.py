"""Measure ``fedkd.fit`` on text pairs without public data, and update reports/pairs.md.

python -m benchmarks.quality.pairs [--seeds N] [--cases NAME ...] [--models NAME ...]

The corpora are folders in ``$FEDKD_DATA``. Each seed is compared with the same model on the pooled
pairs. One more run on SICK is attacked with ``fedkd audit``.
"""

from __future__ import annotations

import argparse
import re
import time
from statistics import fmean
from tempfile import TemporaryDirectory

import pandas as pd

import fedkd
from benchmarks.evidence import REPORTS, Record, grid, measure_or_exit, read_results
from benchmarks.quality.leakage import MAX_MEMBERS
from benchmarks.suite.cases import data_dir
from benchmarks.suite.scores import score, score_sites_and_mean
from fedkd._utils.arrays import FloatArray
from fedkd._utils.files import write_text
from fedkd.app.audit.run import audit_seed
from fedkd.app.run.run_result import RunResults
from fedkd.app.scenario.generators import SUGGESTED_ENCODER
from fedkd.cache.stages import shared_cache_dir
from fedkd.data.types.text import TextPairs
from fedkd.models import parse_model
from fedkd.models.spec import ModelSpec
from fedkd.models.training import trainer
from fedkd.results.seed_result import read_result

RESULTS = REPORTS.parent / "results" / "pairs.json"
AUDITS = RESULTS.with_name("pairs_audit.json")
PAGE = REPORTS / "pairs.md"
CASES = ("sick_nli", "multinli_genres")
MODELS = {"bow": {"model": "bow"}, "encoder": SUGGESTED_ENCODER}
COLUMNS = ["premise", "hypothesis"]
NUM_SITES = 4  # unless a corpus has natural ones
NUM_CLASSES = 3


def split(case: str, seed: int) -> tuple[list[pd.DataFrame], pd.DataFrame]:
    """Return a corpus's domains, or else equal random sites, and its test set."""
    train, test = (pd.read_csv(data_dir() / case / name) for name in ("train.csv", "test.csv"))
    train = train.sample(frac=1, random_state=seed, ignore_index=True)
    train["label"], classes = pd.factorize(train["label"], sort=True)
    test["label"] = classes.get_indexer(test["label"])
    owners = train.get("domain", train.index % NUM_SITES)
    return [site[[*COLUMNS, "label"]] for _, site in train.groupby(owners)], test


def predict_pooled(
    model: str, train: pd.DataFrame, test: pd.DataFrame, seed: int, folder: str
) -> FloatArray:
    """Train on all words of ``train``, and return probabilities of shape (num_test_rows, 3)."""
    pairs, new = (TextPairs(map(tuple, rows[COLUMNS].to_numpy())) for rows in (train, test))
    settings = parse_model(ModelSpec(**MODELS[model]), "student")
    classifier = settings.build(
        NUM_CLASSES,
        seed=seed,
        public_inputs=pairs,
        fit_inputs=pairs,
        cache_dir=shared_cache_dir(folder),
    )
    loss = trainer.hard_label_loss(train["label"].to_numpy())
    trainer.fit(classifier, pairs, loss, settings, seed=seed)
    return trainer.predict_proba(classifier, new)


def fit(sites: list[pd.DataFrame], model: str, folder: str, overrides: Record) -> RunResults:
    """Call ``fit`` with one model for teachers and student, and without baselines."""
    return fedkd.fit(
        sites,
        text=COLUMNS,
        label="label",
        student=MODELS[model],
        teachers=MODELS[model],
        overrides=overrides | {"run.baselines": False, "run.output_dir": folder},
        progress=False,
    )


def audit(model: str) -> Record:
    """Return each attack's AUC and TPR at 1% FPR on SICK, pooled over the clients."""
    sites, _ = split("sick_nli", seed=0)
    with TemporaryDirectory() as folder:
        pooled = audit_seed(fit(sites, model, folder, {}).seeds[0], MAX_MEMBERS).pooled
    return {
        "auc": {attack: round(result.auc, 3) for attack, result in pooled.items()},
        "tpr": {a: round(r.tpr, 3) for a, found in pooled.items() if (r := found.tpr["1pct"])},
    }


def measure(case: str, model: str, seed: int) -> Record:
    """Return the scores of the student and of its controls, and the run's costs."""
    sites, test = split(case, seed)
    y_true = test["label"].to_numpy()
    with TemporaryDirectory() as folder:
        # This also fills the cache of embeddings, so that the time below does not include them.
        pooled = predict_pooled(model, pd.concat(sites), test, seed, folder)
        record = {"pooled": score(pooled, y_true)}
        if model == "bow":
            own = [predict_pooled(model, site, test, seed, folder) for site in sites]
            record |= score_sites_and_mean(own, list(map(len, sites)), y_true)
        start = time.process_time()
        run = fit(sites, model, folder, {"seeds": [seed], "data.test_size": 0})
        costs = {"fit_seconds": round(time.process_time() - start, 1)}
        costs["up"], costs["down"] = read_result(run.seeds[0]).training_bytes
        record["student"] = score(run.student.predict_proba(test), y_true)
    return record | costs


def table(results: list[Record]) -> str:
    """Tabulate the means over seeds."""
    lines = [
        "| Corpus | Model | Student | Pooled | CPU seconds | MB up | MB down | Seeds |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for key in grid(case=CASES, model=MODELS):
        if not (runs := [run for run in results if key.items() <= run.items()]):
            continue
        cells = [f"`{name}`" for name in key.values()]
        for name in ("student", "pooled"):
            means = (fmean(run[name][metric] for run in runs) for metric in ("accuracy", "nll"))
            cells.append(" / ".join(f"{mean:.3f}" for mean in means))
        for cost, unit in {"fit_seconds": 1, "up": 1e6, "down": 1e6}.items():
            cells.append(f"{fmean(run[cost] for run in runs) / unit:.1f}")
        lines.append(f"| {' | '.join(cells)} | {len(runs)} |")
    return "\n".join(lines)


def main() -> None:
    """Measure the missing runs, and update the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=MODELS)
    options = parser.parse_args()
    keys = grid(case=options.cases, model=options.models, seed=range(options.seeds))
    measure_or_exit(RESULTS, keys, measure)
    measure_or_exit(AUDITS, grid(model=options.models), audit)
    rows = table(read_results(RESULTS))
    write_text(PAGE, re.sub(r"(?m)^\| Corpus .*(\n\|.*)*", lambda _: rows, PAGE.read_text("utf-8")))


if __name__ == "__main__":
    main()
