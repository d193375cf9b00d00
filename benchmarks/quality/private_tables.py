"""What differential privacy costs on tables of 50 to 100,000 rows, against a trusted curator.

Up to 2,000 rows of each table are set aside. Without their labels, these are the public rows. With
them, they tune the curator's DP-SGD. Run ``python -m benchmarks.quality.private_tables measure
FILE --seeds 3``, or ``report FILE`` to only print the table. The benchmark page plots the curves
over the rows, and ``benchmarks/reports/private_tables.md`` discusses the other results.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Sequence
from functools import cache
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import NamedTuple

import numpy as np
import pandas as pd
import torch
from opacus import GradSampleModule
from opacus.accountants.utils import get_noise_multiplier
from opacus.optimizers import DPOptimizer
from scipy.special import softmax
from sklearn.compose import make_column_transformer
from sklearn.neural_network import MLPClassifier
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, QuantileTransformer, StandardScaler
from torch import nn

import fedkd
from benchmarks.evidence import (
    Record,
    command_line,
    format_accuracy_and_loss,
    measure_or_exit,
    read_results,
)
from benchmarks.quality.noisy_votes import describe_column
from benchmarks.quality.private_texts import score
from benchmarks.suite.cases import data_dir
from benchmarks.suite.shapes import Federation, predict_tuned
from fedkd.results.seed_result import read_result

SMALL_TABLES = ("car", "waveform", "splice", "wine_quality", "optdigits")
LARGE_TABLE = "fielding/40000"  # A large table's name has its number of private rows.
CURVE_ROWS = (50, 200, 1000, 4000, 10_000, 40_000, 100_000)
CURVE_TABLES = [f"fielding/{rows}" for rows in CURVE_ROWS]
ROW_CURVE = [(table, epsilon) for epsilon in (8.0, 1.0) for table in CURVE_TABLES]
CONTROLS = ("alone", "pooled")  # They have no ε. Like "without-dp", they are stored at ε = 8.
EPSILON_CURVE = [(LARGE_TABLE, epsilon) for epsilon in (0.5, 1.0, 2.0, 4.0, 8.0)]
# "+4" adds four columns of random categories.
LARGE_CASES = [(LARGE_TABLE, 1.0), ("fielding/4000", 8.0), ("fielding+4/40000", 8.0)]
OPTIONS = ("masks", "skew", "public", "many", "people")
CASES = [
    *((table, epsilon, "votes") for table, epsilon in (*ROW_CURVE, *EPSILON_CURVE, *LARGE_CASES)),
    *((table, epsilon, "votes+masks") for table, epsilon in LARGE_CASES),
    *((LARGE_TABLE, 8.0, f"votes+{option}") for option in OPTIONS),
    *((LARGE_TABLE, 8.0, route) for route in ("dp-sgd", "dp-sgd+skew")),
    *((table, 8.0, route) for route in ("without-dp", *CONTROLS) for table in CURVE_TABLES),
    *((table, epsilon, "votes") for table in SMALL_TABLES for epsilon in (1.0, 8.0)),
]
MAX_ASIDE = 2000
NUM_TEST = 10_000  # of a large table
SKEW = 0.3  # the concentration of the Dirichlet distribution of each class over the sites
ROWS_PER_PERSON = 4
DELTA = 1e-5
MAX_BATCH_SIZE = 2048


class Split(NamedTuple):
    """A table's rows, and a schema with its ranges and categories, which count as public."""

    private: pd.DataFrame
    aside: pd.DataFrame
    test: pd.DataFrame
    schema: Record


class Setting(NamedTuple):
    """Hyperparameters of the curator. Without hidden units, its model is a logistic regression."""

    hidden_size: int
    num_steps: int
    learning_rate: float


SETTINGS = [Setting(0, 100, 0.05), Setting(64, 100, 0.02), Setting(64, 600, 0.02)]
SETTINGS += [Setting(64, 600, 0.05)]


def split(table: str, seed: int) -> Split:
    """Split one of the suite's tables, or a large one that is named like ``LARGE_TABLE``."""
    name, _, size = table.partition("/")
    if size:
        name, _, num_random = name.partition("+")
        (file,) = (data_dir() / "shapes" / name).glob("data.csv*")
        rows = pd.read_csv(file, dtype={"label": str})
        rows = rows.sample(frac=1, random_state=seed, ignore_index=True)
        for index in range(int(num_random or 0)):
            rows[f"random{index}"] = np.random.default_rng(index).choice([*"abcdefgh"], len(rows))
        private = rows[: int(size)]
        aside = rows[:-NUM_TEST][-MAX_ASIDE:]  # These are also private rows of the largest size.
        test = rows[-NUM_TEST:]
    else:
        files = (data_dir() / "tables" / name / f"{part}.csv" for part in ("train", "test"))
        rows, test = (pd.read_csv(file, dtype={"label": str}) for file in files)
        rows = rows.sample(frac=1, random_state=seed, ignore_index=True)
        aside = rows[: min(len(rows) // 5, MAX_ASIDE)]
        private = rows[len(aside) :]
    columns = [rows[name] for name in rows if name != "label" and rows[name].nunique() > 1]
    aside, test = (part[part.label.isin(private.label)] for part in (aside, test))
    return Split(private, aside, test, {"fields": list(map(describe_column, columns))})


def divide(rows: pd.DataFrame, num_sites: int, seed: int, *, is_skewed: bool) -> list[pd.DataFrame]:
    """Divide rows among the sites, evenly or with label skew. Each site gets at least five."""
    sites = np.arange(len(rows)) % num_sites
    if is_skewed:
        rng = np.random.default_rng(seed)
        is_movable = np.arange(len(rows)) >= 5 * num_sites
        for label in rows.label.unique():
            own = is_movable & (rows.label == label).to_numpy()
            sites[own] = rng.choice(num_sites, own.sum(), p=rng.dirichlet([SKEW] * num_sites))
    return [rows[sites == index] for index in range(num_sites)]


@cache
def noise_multiplier(epsilon: float, sample_rate: float, num_steps: int) -> float:
    """Return the noise with which DP-SGD spends ``epsilon``, by Opacus's PRV accountant."""
    return get_noise_multiplier(
        target_epsilon=epsilon,
        target_delta=DELTA,
        sample_rate=sample_rate,
        steps=num_steps,
        accountant="prv",
    )


def train_dp_sgd(
    inputs: torch.Tensor, labels: torch.Tensor, epsilon: float, setting: Setting
) -> nn.Module:
    """Train on pooled ``inputs``, shape (num_rows, dim), with Poisson sampling and Adam."""
    hidden = setting.hidden_size
    layers = [nn.Linear(inputs.shape[1], hidden), nn.ReLU()] if hidden else []
    output = nn.Linear(hidden or inputs.shape[1], int(labels.max()) + 1)
    model = GradSampleModule(nn.Sequential(*layers, output))
    sample_rate = min(MAX_BATCH_SIZE / len(inputs), 0.5)
    optimizer = DPOptimizer(
        torch.optim.Adam(model.parameters(), setting.learning_rate),
        noise_multiplier=noise_multiplier(epsilon, sample_rate, setting.num_steps),
        max_grad_norm=2.0,
        expected_batch_size=round(sample_rate * len(inputs)),
    )
    for step in range(setting.num_steps):
        decay = min(1, 2 - 2 * step / setting.num_steps)
        optimizer.param_groups[0]["lr"] = decay * setting.learning_rate
        rows = torch.rand(len(inputs)) < sample_rate
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs[rows]), labels[rows]).backward()
        optimizer.step()
    return model.eval()


def score_curator(data: Split, epsilon: float, seed: int) -> Record:
    """Score DP-SGD by a curator who sees all rows, and adds noise only once.

    The curator is favored: at no cost in privacy, the rows that are set aside give the columns'
    quantiles, and select one of the ``SETTINGS`` and a temperature.
    """
    torch.manual_seed(seed)
    transformers = []
    for field in data.schema["fields"]:
        levels = field["constraints"].get("enum")
        transformer = QuantileTransformer(n_quantiles=100)
        if levels:
            transformer = OneHotEncoder(categories=[levels], handle_unknown="ignore")
        transformers.append((transformer, [field["name"]]))
    encoder = make_column_transformer(*transformers, sparse_threshold=0).fit(data.aside)
    center = encoder.transform(data.aside).mean(axis=0)
    is_number = [name.startswith("quantile") for name in encoder.get_feature_names_out()]
    scale = np.where(is_number, 12**0.5, 1)  # for a variance of 1
    private, aside, test = (
        torch.tensor(scale * (encoder.transform(rows) - center), dtype=torch.float32)
        for rows in data[:3]
    )
    classes, labels = np.unique(data.private.label, return_inverse=True)
    candidates = []
    for setting in SETTINGS:
        model = train_dp_sgd(private, torch.tensor(labels), epsilon, setting)
        aside_logits, test_logits = (model(x).detach().double().numpy() for x in (aside, test))
        for factor in np.geomspace(0.25, 2, 13):
            found = score(softmax(factor * aside_logits, axis=1), classes, data.aside.label)
            candidates.append((found["log_loss"], factor * test_logits, setting))
    _, logits, setting = min(candidates, key=lambda candidate: candidate[0])
    return score(softmax(logits, axis=1), classes, data.test.label) | setting._asdict()


def score_control(data: Split, sites: Sequence[pd.DataFrame], seed: int) -> Record:
    """Return the mean score of the models that ``sites`` train alone, without DP.

    Each model is the mean of a network and of a tuned regression or boosted trees.
    """
    classes = pd.Index(sorted(set(data.private.label)))
    test, *coded = (s.assign(label=classes.get_indexer(s.label)) for s in (data.test, *sites))
    scores = []
    for rows in coded:
        network = make_pipeline(
            QuantileTransformer(n_quantiles=min(len(rows), 100)),
            StandardScaler(),
            MLPClassifier(64, solver="lbfgs", alpha=1, random_state=seed),
        ).fit(rows.drop(columns="label"), rows.label)
        probs = predict_tuned(rows, Federation([], test, len(classes), ()))
        probs[:, network.classes_] += network.predict_proba(test.drop(columns="label"))
        scores.append(score(probs / 2, classes, data.test.label))
    return {name: round(fmean(each[name] for each in scores), 4) for name in scores[0]}


def measure(table: str, route: str, epsilon: float, seed: int) -> Record:
    """Score one student of ``fit``, or a control. A ``route`` joins options with plus signs."""
    data = split(table, seed)
    if route == "curator":
        return score_curator(data, epsilon, seed)
    options = route.split("+")
    num_sites = 20 if "many" in options else 4 if "/" in table else 10
    sites = divide(data.private, num_sites, seed, is_skewed="skew" in options)
    if route in CONTROLS:
        return score_control(data, sites if route == "alone" else [data.private], seed)
    arguments: Record = {"progress": False}
    if route != "without-dp":  # Only DP rules out the default, a schema drafted from the rows.
        arguments |= {"epsilon": epsilon, "schema": data.schema}
    if "people" in options:
        arguments["group"] = "person"
        sites = [s.assign(person=s.index[::ROWS_PER_PERSON].repeat(ROWS_PER_PERSON)) for s in sites]
    with TemporaryDirectory() as output:
        overrides = {"seeds": [seed], "run.baselines": False, "run.output_dir": output}
        overrides |= {"data.test_size": 0, "privacy.secure_aggregation": "masks" in options}
        overrides["run.seeded_noise"] = True
        if "dp-sgd" in options:
            overrides["privacy.mechanism"] = {"name": "dp-sgd"}
        if "public" in options:
            overrides["data.transfer.source"] = data.aside.drop(columns="label")
        start = time.process_time()
        run = fedkd.fit(sites, "label", overrides=overrides, **arguments)
        costs = {"fit_seconds": round(time.process_time() - start, 1)}
        result = read_result(run.seeds[0])
        costs |= {"num_rounds": result.num_rounds, "bytes": sum(result.training_bytes)}
        classes = list(map(str, run.student.classes_))
        return score(run.student.predict_proba(data.test), classes, data.test.label) | costs


def select(records: Sequence[Record], table: str, epsilon: float, route: str) -> list[Record]:
    """Return the seeds of one case."""
    key = {"table": table, "epsilon": epsilon, "route": route}
    return [record for record in records if key.items() <= record.items()]


def format_table(records: Sequence[Record]) -> str:
    """Return a Markdown table of the means over seeds, each beside the curator's."""
    lines = [["Table", "ε", "Route", "Student", "Curator", "Rounds", "CPU s", "MB", "Seeds"]]
    lines.append(["---"] * len(lines[0]))
    cases = [*CASES, *((r["table"], r["epsilon"], r["route"]) for r in records)]
    for table, epsilon, route in dict.fromkeys(cases):
        runs = select(records, table, epsilon, route)
        if runs and route not in ("curator", "without-dp", *CONTROLS):
            curator = select(records, table, epsilon, "curator")
            scores = [format_accuracy_and_loss(r) if r else "–" for r in (runs, curator)]
            rounds, seconds, size = (
                fmean(run[name] for run in runs) for name in ("num_rounds", "fit_seconds", "bytes")
            )
            costs = [f"{rounds:.0f}", f"{seconds:.0f}", f"{size / 1e6:.1f}", str(len(runs))]
            lines.append([f"`{table}`", f"{epsilon:g}", route, *scores, *costs])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> None:
    """Measure the missing records, or only report the stored ones."""
    parser = command_line(__doc__, "report")
    parser.add_argument("--cases", nargs="+", help="such as 'fielding/4000:8:votes+skew'")
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    cases = [*CASES, *((table, epsilon, "curator") for table, epsilon, _ in CASES)]
    if options.cases:
        cases = [(t, float(e), route) for t, e, route in (c.split(":") for c in options.cases)]
    if options.command == "measure":
        keys = [
            {"seed": seed, "table": table, "route": route, "epsilon": epsilon}
            for seed in range(options.seeds)
            for table, epsilon, route in dict.fromkeys(cases)
        ]
        measure_or_exit(options.file, keys, measure)
    print(format_table(read_results(options.file)))


if __name__ == "__main__":
    main()
