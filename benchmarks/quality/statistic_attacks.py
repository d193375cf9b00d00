"""Attack the statistics behind synthetic transfer sets: one client's message, and the sum.

    python -m benchmarks.quality.statistic_attacks

``tests/generators/attacks.py`` describes the attacks.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
from sklearn import datasets

from benchmarks.evidence import REPORTS, read_results
from fedkd._utils.files import write_json, write_text
from fedkd.data.catalog.download import fetch_dataset
from fedkd.data.schema import draft_schema
from fedkd.data.types.table import TableRows
from fedkd.federation.releases.generators import Words
from fedkd.federation.releases.public_features import frozen_features
from fedkd.federation.releases.statistic import PrivateData, Query
from fedkd.generators import (
    EmbeddingKind,
    HashedTextKind,
    TableKind,
    TextKind,
    WordSketch,
)
from fedkd.models.spec import ModelSpec
from tests.generators.attacks import Dataset, Setting, attack

RESULTS = Path(__file__).parents[1] / "results" / "statistic_attacks.json"
PAGE = REPORTS / "statistics.md"
ATTACKS = ("membership", "class_means", "subspace", "reconstruction")
ENCODER = ModelSpec(model="encoder", name="sentence-transformers/all-MiniLM-L6-v2")
NOISE_MULTIPLIER = 3.73  # epsilon 1 at delta 1e-5
NUM_CANDIDATES = 600  # members per setting, over all trials


SETTINGS = {
    "client of 12, exact control": Setting(12, False),
    "client of 12": Setting(12, True),
    "client of 150, exact control": Setting(150, False),
    "client of 150": Setting(150, True),
    "masked sum of 10 clients": Setting(None, True, 10),
    "client of 12, epsilon 1": Setting(12, False, 1, NOISE_MULTIPLIER),
    "masked sum of 10 clients, epsilon 1": Setting(None, False, 10, NOISE_MULTIPLIER),
}


def load_datasets() -> Iterator[tuple[str, Dataset]]:
    for name in ("breast_cancer", "digits"):
        table = getattr(datasets, f"load_{name}")(as_frame=True)
        kind = TableKind(len(table.target_names), draft_schema([table.data]))
        rows = TableRows.from_columns({n: c.to_numpy() for n, c in table.data.items()}, name, None)
        yield f"table: {name}", Dataset(kind, rows, table.target.to_numpy())
    frame = pd.read_csv(fetch_dataset("banking77") / "train.csv", keep_default_na=False)
    texts = frame.text.to_numpy(object)
    labels = frame.label.to_numpy()
    embeddings = frozen_features(ENCODER, (), list(texts))
    yield "embeddings: banking77", Dataset(EmbeddingKind(77, 384, 384), embeddings, labels)
    sketch = WordSketch.plan(len(texts), 1)
    query = Query(77, (), Words().parameters(sketch))
    words, _ = sketch.decode(Words().compute(PrivateData(texts, labels, ENCODER), query)["sketch"])
    yield "text: banking77", Dataset(TextKind.plan(list(words), 77), texts, labels)
    yield "hashed words: banking77", Dataset(HashedTextKind.plan(77), texts, labels)


def render() -> str:
    """Return the page with the table of the stored results."""
    lines = [
        ["Data", "The attacker sees", *(name.replace("_", " ").capitalize() for name in ATTACKS)],
        ["---"] * (2 + len(ATTACKS)),
    ]
    for record in read_results(RESULTS):
        scores = ("–" if record.get(name) is None else f"{record[name]:.2f}" for name in ATTACKS)
        lines.append([record["data"], record["view"].replace("epsilon", "ε ="), *scores])
    table = "".join(f"| {' | '.join(cells)} |\n" for cells in lines)
    return re.sub(
        r"(?s)(?<=<!-- results -->\n).*?(?=<!-- end -->)", table, PAGE.read_text("utf-8"), count=1
    )


def main() -> None:
    results = []
    for name, data in load_datasets():
        for title, setting in SETTINGS.items():
            if setting.is_perturbed and isinstance(data.kind, HashedTextKind):
                continue  # Clients only release these with noise.
            results.append({"data": name, "view": title, **attack(data, setting, NUM_CANDIDATES)})
            print(*results[-1].values(), sep=" | ", flush=True)
    write_json(RESULTS, results)
    write_text(PAGE, render())


if __name__ == "__main__":
    main()
