"""A small dataset for each kind of generator."""

from typing import Any, NamedTuple

import numpy as np
import pytest

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.generators import EmbeddingKind, GeneratorKind, Perturbation, TableKind, TextKind

WORDS = [f"w{index}" for index in range(30)]


def bounded(name, kind, low, high, **rest):
    return {"name": name, "type": kind, "constraints": {"minimum": low, "maximum": high}, **rest}


SCHEMA = DataSchema.from_dict(
    {
        "fields": [
            bounded("age", "integer", 0, 120, typicalRange=[30, 70]),
            {"name": "ward", "constraints": {"enum": ["a", "b", "c"]}},
            bounded("dose", "number", -6, 8),
            {"name": "note", "freeText": True, "vocabulary": ["pain", "cough"]},
            bounded("income", "number", 0, 1e4, skewed=True),
            bounded("visit", "date", "2020-01-01", "2020-12-31"),
            bounded("constant", "number", 1, 1),
            {"name": "city", "frequentValues": ["x"]},
        ]
    }
)


class Case(NamedTuple):
    kind: GeneratorKind
    inputs: Any
    labels: Any

    def compute(self, rows=slice(None), **options):
        rows = np.arange(len(self.labels))[rows]
        options = {"perturbation": Perturbation(rows.tobytes()), **options}
        return self.kind.compute(self.inputs[rows], self.labels[rows], **options)


def make_case(name, size=600, seed=0):
    rng = np.random.default_rng(seed)
    labels = np.arange(size) % 3
    if name == "embeddings":
        mixing = np.eye(12) + np.eye(12, k=1)
        inputs = rng.normal(size=(size, 12)) @ mixing + 5 * np.eye(12)[3 * labels] + 1
        return Case(EmbeddingKind.plan(12, 3, size), inputs, labels)
    if name == "text":
        words = (rng.integers(14, size=(size, 6)) + 8 * labels[:, None]).tolist()
        texts = Texts(" ".join(WORDS[word] for word in row) for row in words)
        return Case(TextKind.plan(WORDS, 3), texts, labels)
    shared = rng.normal(size=size)
    dose = shared + 0.3 * rng.normal(size=size) + labels
    columns = {
        "age": np.rint(50 + 10 * shared),
        "ward": np.array(["b", "a", "c"], object)[np.digitize(shared, [-0.5, 0.5])],
        "dose": np.where(rng.random(size) < 0.1, np.nan, dose),
        "note": np.where(labels == 2, "Some pain.", "painless").astype(object),
        "income": rng.exponential(100, size),
        "visit": 18262.0 + rng.integers(366, size=size) // 2 + 183 * (labels == 2),
        "constant": np.ones(size),
        "city": rng.choice(np.array(["x", "y", ""], object), size),
    }
    rows = TableRows.from_columns(columns, "rows", None, infer=False)
    return Case(TableKind.plan(SCHEMA, 3, size), rows, labels)


@pytest.fixture(params=["table", "embeddings", "text"])
def case(request):
    return make_case(request.param)
