"""Write the features' inputs: a generated table, news from AG News, and scikit-learn's digits."""

from pathlib import Path

import numpy as np
import pandas as pd
from PIL import Image
from sklearn.datasets import load_digits
from sklearn.linear_model import LogisticRegression

from benchmarks.speed.features.catalog import num_samples
from benchmarks.speed.scale import NUM_LEVELS, NUM_NUMERIC, NUM_SITES, write_sites
from benchmarks.suite.cases import data_dir
from fedkd._utils.files import write_json

NUM_DIGITS = 4
IMAGE_SIZE = 224


def write_input(folder: Path, data: str, size: str) -> None:
    """Create ``folder`` with one of the catalog's ``INPUTS``."""
    folder.mkdir(parents=True)
    _WRITERS[data](folder, num_samples(data, size))


def _write_table(folder: Path, count: int) -> None:
    """Write the sites and a public schema. For ``distill``, add rows and teachers' predictions."""
    (folder / "sites").mkdir()
    sites = [pd.read_csv(path) for path in write_sites(folder / "sites", count)]
    limits = {"minimum": -6, "maximum": 6}
    numbers = [f"x{index}" for index in range(NUM_NUMERIC)]
    fields = [{"name": name, "type": "number", "constraints": limits} for name in numbers]
    for index, num_levels in enumerate(NUM_LEVELS):
        values = {"enum": [f"v{code}" for code in range(num_levels)]}
        fields.append({"name": f"c{index}", "type": "string", "constraints": values})
    write_json(folder / "schema.json", {"fields": fields})
    transfer = pd.concat(sites).drop(columns="label")
    transfer.to_csv(folder / "transfer.csv", index=False)
    for index, site in enumerate(sites):
        teacher = LogisticRegression().fit(site[numbers].fillna(0), site.label)
        probs = teacher.predict_proba(transfer[numbers].fillna(0))
        frame = pd.DataFrame(probs, columns=teacher.classes_)
        frame.to_csv(folder / f"teacher{index}.csv", index=False)


def _write_new_rows(folder: Path, count: int) -> None:
    parts = list(map(Path, write_sites(folder, count)))
    pd.concat(map(pd.read_csv, parts)).to_csv(folder / "rows.csv", index=False)
    for part in parts:
        part.unlink()


def _read_news() -> pd.DataFrame:
    return pd.read_csv(data_dir() / "ag_news" / "train.csv").sample(frac=1, random_state=0)


def _write_texts(folder: Path, count: int) -> None:
    rows = _read_news()[:count]
    for site in range(NUM_SITES):
        rows[site::NUM_SITES].to_csv(folder / f"site{site}.csv", index=False)


def _write_new_texts(folder: Path, count: int) -> None:
    """Join the halves of random texts, since repeated ones would favor a cache."""
    words = _read_news().text.str.split().tolist()
    pairs = np.random.default_rng(0).integers(len(words), size=(count, 2))
    halves = [(text[: len(text) // 2], text[len(text) // 2 :]) for text in words]
    texts = [" ".join(halves[first][0] + halves[second][1]) for first, second in pairs]
    pd.DataFrame({"text": texts}).to_csv(folder / "texts.csv", index=False)


def _write_images(folder: Path, count: int) -> None:
    digits = load_digits(n_class=NUM_DIGITS)
    for index, label in enumerate(digits.target[:count]):
        image = Image.fromarray((15 * digits.images[index]).astype(np.uint8)).convert("RGB")
        (folder / f"digit{label}").mkdir(exist_ok=True)
        image.resize((IMAGE_SIZE, IMAGE_SIZE)).save(folder / f"digit{label}" / f"{index}.png")


_WRITERS = {
    "table": _write_table,
    "new_rows": _write_new_rows,
    "texts": _write_texts,
    "few_texts": _write_texts,
    "new_texts": _write_new_texts,
    "images": _write_images,
}
