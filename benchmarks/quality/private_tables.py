"""What differential privacy costs on tables, against plain DP gradient descent.

A fifth of each training set, but at most 2,000 rows, is set aside. Without their labels, these are
the public rows. With them, they select the controls' hyperparameters. Ten sites share the rest.
``benchmarks/reports/private_tables.md`` discusses the results.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import pandas as pd
from dp_accounting import get_sigma_gaussian
from scipy.special import softmax
from sklearn.preprocessing import normalize

import fedkd
from benchmarks.evidence import (
    Record,
    command_line,
    format_accuracy_and_loss,
    grid,
    measure_or_exit,
    read_results,
)
from benchmarks.quality.noisy_votes import describe_column
from benchmarks.quality.private_texts import score
from benchmarks.suite.cases import data_dir

TABLES = ("car", "waveform", "splice", "wine_quality", "optdigits")
ROUTES = {
    "votes": "Votes on synthetic rows",
    "votes+public": "Votes on public rows",
    "descent": "Federated DP descent, tuned",
    "votes+masks": "With masks: votes on synthetic rows",
    "votes+masks+public": "With masks: votes on public rows",
    "descent+masks": "With masks: federated DP descent, tuned",
    "descent+central": "Central DP descent, tuned",
}
NUM_SITES = 10
NUM_HONEST = 4  # of the ten sites, among which secure aggregation divides the noise by default
MAX_PUBLIC = 2000
SKEW = 0.3  # the concentration of the Dirichlet distribution of each class over the sites
CENTER_SHARE = 0.1  # of the controls' budget, for the columns' means
CONSTANT_FEATURE = 0.3
MOMENTUM = 0.9
# The controls' numbers of steps, with their learning rates. The votes also have five rounds.
FEDERATED_RATES = {5: (1, 2, 4, 8, 16, 32)}
CENTRAL_RATES = FEDERATED_RATES | {40: (0.3, 1, 3, 10)}
CLIPPING_NORMS = (0.5, 1.0)


def split(table: str, seed: int) -> tuple[pd.DataFrame, pd.DataFrame, pd.DataFrame, Record]:
    """Return the private, the set-aside and the test rows, and a schema of the training set."""
    files = (data_dir() / "tables" / table / f"{name}.csv" for name in ("train", "test"))
    train, test = (pd.read_csv(file, dtype={"label": str}) for file in files)
    columns = [train[name] for name in train if name != "label" and train[name].nunique() > 1]
    schema = {"fields": list(map(describe_column, columns))}
    train = train.sample(frac=1, random_state=seed, ignore_index=True)
    size = min(len(train) // 5, MAX_PUBLIC)
    private = train[size:]
    aside, test = (rows[rows.label.isin(private.label)] for rows in (train[:size], test))
    return private, aside, test, schema


def divide(rows: pd.DataFrame, seed: int, *, is_skewed: bool) -> list[pd.DataFrame]:
    """Divide rows among the sites, evenly or with label skew. Each site gets at least five."""
    sites = np.arange(len(rows)) % NUM_SITES
    if is_skewed:
        rng = np.random.default_rng(seed)
        is_movable = np.arange(len(rows)) >= 5 * NUM_SITES
        for label in rows.label.unique():
            own = is_movable & (rows.label == label).to_numpy()
            sites[own] = rng.choice(NUM_SITES, own.sum(), p=rng.dirichlet([SKEW] * NUM_SITES))
    return [rows[sites == index] for index in range(NUM_SITES)]


def encode(rows: pd.DataFrame, schema: Record) -> np.ndarray:
    """Scale numbers to the range from -1 to 1, and categories to indicators, (num_rows, dim)."""
    parts = []
    for field in schema["fields"]:
        values = rows[field["name"]].to_numpy()
        limits = field["constraints"]
        if "enum" in limits:
            parts.append(np.equal.outer(values, np.array(limits["enum"], object)))
        else:
            parts.append(np.interp(values, [limits["minimum"], limits["maximum"]], [-1, 1]))
    return np.nan_to_num(np.column_stack(parts))


def descend(
    inputs: np.ndarray, labels: np.ndarray, noise: np.ndarray, rate: float, max_norm: float
) -> np.ndarray:
    """Run full-batch DP gradient descent with Nesterov momentum on a linear model.

    Args:
        inputs: The features, shape (num_rows, dim).
        labels: Their class indices, shape (num_rows,).
        noise: The noise in each step's sum, shape (num_steps, dim, num_classes).
        rate: The learning rate.
        max_norm: The L2 norm to which each row's gradient is clipped.

    Returns:
        The weights, shape (dim, num_classes).
    """
    targets = np.eye(noise.shape[2])[labels]
    lengths = np.linalg.norm(inputs, axis=1, keepdims=True)
    weights = np.zeros(noise.shape[1:])
    velocity = np.zeros_like(weights)
    for step_noise in noise:
        residuals = targets - softmax(inputs @ weights, axis=1)
        residuals /= (lengths * np.linalg.norm(residuals, axis=1, keepdims=True)).clip(max_norm)
        gradient = (inputs.T @ residuals + step_noise) / len(inputs)
        velocity = MOMENTUM * velocity + gradient
        weights += rate * (gradient + MOMENTUM * velocity)
    return weights


def control(table: str, options: Sequence[str], epsilon: float, seed: int) -> Record:
    """Score DP gradient descent with the noise of ten sites, of their masked sum or of a curator.

    The control is favored: labeled rows select its steps and its temperature, at no privacy cost.
    """
    private, aside, test, schema = split(table, seed)
    classes, labels = np.unique(private.label, return_inverse=True)
    num_noises = NUM_SITES / NUM_HONEST if "masks" in options else NUM_SITES
    stddev = get_sigma_gaussian(epsilon, 1e-5) * (1 if "central" in options else num_noises**0.5)
    rng = np.random.default_rng(seed)
    encoded = [encode(rows, schema) for rows in (private, aside, test)]
    center_noise = stddev * (len(schema["fields"]) / CENTER_SHARE) ** 0.5 / len(private)
    center = rng.normal(encoded[0].mean(axis=0), center_noise).clip(-1, 1)
    inputs, aside_inputs, test_inputs = (
        np.insert(normalize(rows - center), 0, CONSTANT_FEATURE, axis=1) for rows in encoded
    )
    models = []
    for num_steps, rates in (CENTRAL_RATES if "central" in options else FEDERATED_RATES).items():
        each = stddev * (num_steps / (1 - CENTER_SHARE)) ** 0.5
        noise = rng.normal(0, each, (num_steps, inputs.shape[1], len(classes)))
        settings = itertools.product(rates, CLIPPING_NORMS)
        models += [descend(inputs, labels, noise, *setting) for setting in settings]

    def loss(weights: np.ndarray) -> float:
        return score(softmax(aside_inputs @ weights, axis=1), classes, aside.label)["log_loss"]

    best = min((scale * m for m in models for scale in np.geomspace(0.125, 8, 13)), key=loss)
    return score(softmax(test_inputs @ best, axis=1), classes, test.label)


def measure(table: str, route: str, epsilon: float, seed: int) -> Record:
    """Score one student of ``fit``, or a control. The ``route`` joins options with plus signs."""
    options = route.split("+")
    if "descent" in options:
        return control(table, options, epsilon, seed)
    private, aside, test, schema = split(table, seed)
    sites = divide(private, seed, is_skewed="skew" in options)
    with TemporaryDirectory() as output:
        overrides = {"seeds": [seed], "run.baselines": False, "run.output_dir": output}
        overrides |= {"data.test_size": 0, "privacy.secure_aggregation": "masks" in options}
        if "public" in options:
            file = Path(output) / "public.csv"
            aside.drop(columns="label").to_csv(file, index=False)
            overrides["data.transfer.source"] = str(file)
        student = fedkd.fit(
            sites, "label", epsilon=epsilon, schema=schema, overrides=overrides, progress=False
        ).student
        return score(student.predict_proba(test), list(map(str, student.classes_)), test.label)


def format_table(records: Sequence[Record]) -> str:
    """Return a Markdown table of the mean accuracy and log loss over tables and seeds."""
    epsilons = sorted({record["epsilon"] for record in records})
    lines = [["Accuracy / log loss", *(f"ε = {epsilon:g}" for epsilon in epsilons)]]
    lines.append(["---"] * len(lines[0]))
    for route in dict.fromkeys([*ROUTES, *(record["route"] for record in records)]):
        runs = [[r for r in records if (r["route"], r["epsilon"]) == (route, e)] for e in epsilons]
        if any(runs):
            cells = (format_accuracy_and_loss(found) if found else "–" for found in runs)
            lines.append([ROUTES.get(route, route), *cells])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def main() -> None:
    """Measure the missing records, or only print their table."""
    parser = command_line(__doc__, "table")
    parser.add_argument("--tables", nargs="+", default=TABLES)
    parser.add_argument("--routes", nargs="+", default=list(ROUTES), help="such as 'votes+skew'")
    parser.add_argument("--epsilons", nargs="+", type=float, default=[1.0, 8.0])
    options = parser.parse_args()
    seeds = range(options.seeds)
    keys = grid(seed=seeds, table=options.tables, route=options.routes, epsilon=options.epsilons)
    if options.command == "measure":
        measure_or_exit(options.file, keys, measure)
    stored = read_results(options.file)
    print(format_table([r for r in stored if any(key.items() <= r.items() for key in keys)]))


if __name__ == "__main__":
    main()
