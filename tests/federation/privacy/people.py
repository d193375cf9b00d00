"""Neighboring datasets with several records per person."""

from typing import NamedTuple

import numpy as np
from hypothesis import strategies as st

from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows

CLASSES = ("a", "b")
SCHEMA = DataSchema(
    fields=[
        {"name": "dose", "type": "number", "constraints": {"minimum": -9, "maximum": 9}},
        {"name": "ward", "type": "string", "constraints": {"enum": ["x", "y"]}},
    ]
)
# The samples that a record can have: a table row, a text, or a student's prediction.
ROWS = TableRows.from_arrays(
    {"dose": np.array([-9, 9, 0, 3.0]), "ward": np.array([*"xyxy"], object)}, SCHEMA
)


class Record(NamedTuple):
    person: str
    sample: int
    label: int


def records_of(people: str, min_size: int = 0):
    record = st.builds(Record, st.sampled_from(people), st.integers(0, 3), st.integers(0, 1))
    return st.lists(record, min_size=min_size, max_size=12)


@st.composite
def neighbors(draw):
    """Return a dataset, and the same without the person "z" or without one of z's records."""
    records = draw(st.permutations(draw(records_of("abc", 1)) + draw(records_of("z", 1))))
    own = [index for index, record in enumerate(records) if record.person == "z"]
    removed = draw(st.sampled_from([own, *([index] for index in own)]))
    return records, [record for index, record in enumerate(records) if index not in removed]


OTHER = Record("a", 2, 0)
HEAVY_PERSON = [OTHER, *[Record("z", 0, 1)] * 50], [OTHER]


def samples(records, pool) -> Samples:
    people, indices, labels = zip(*records, strict=True)
    return Samples.of(pool[list(indices)], labels, people)
