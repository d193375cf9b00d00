"""A schema cannot make one record cause extra work. The tests count calls, and never time."""

import sys
from collections.abc import Callable

import numpy as np
import pytest

from fedkd.data.schema import DataSchema
from fedkd.data.schema.validation import apply_schema
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError
from fedkd.generators import TableKind
from tests.errors import raises

WORDS = [f"w{index}" for index in range(300)]


def count_calls(function: Callable[[], object]) -> int:
    """Count the calls of Python and C functions, after a first run has filled any caches."""
    function()
    events = []
    previous = sys.getprofile()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        function()
    finally:
        sys.setprofile(previous)
    return events.count("call") + events.count("c_call")


def test_statistics_take_the_same_calls_whichever_words_a_note_has():
    field = {"name": "note", "freeText": True, "vocabulary": WORDS}
    schema = DataSchema.from_dict({"fields": [field]})
    kind = TableKind(2, schema, num_bins=4, moments=0)

    def calls(words: list[str]) -> int:
        notes = np.array([" ".join(words), "nothing to report"], object)
        rows = TableRows.from_arrays({"note": notes}, schema)
        return count_calls(lambda: kind.compute(rows, np.arange(2), None))

    assert calls(WORDS) == calls([word.replace("w", "x") for word in WORDS])


def test_unknown_category_causes_no_pass_over_the_declared_ones():
    class Counted(str):
        calls = 0

        def __str__(self) -> str:
            Counted.calls += 1
            return super().__str__()

    schema = DataSchema.from_dict({"fields": [{"name": "ward", "categories": WORDS}]})
    column = schema.fields[0].model_copy(update={"categories": tuple(map(Counted, WORDS))})
    schema = schema.model_copy(update={"fields": (column,)})
    counts = []
    for cell in ("w1", "elsewhere"):
        Counted.calls = 0
        apply_schema(schema, {"ward": ["w0", cell]}, repair=True)
        counts.append(Counted.calls)
    assert counts[0] == counts[1] > 0


@pytest.mark.parametrize(
    "field",
    [
        {"freeText": True, "vocabulary": ["okonkwo", "Okonkwo"]},
        {"type": "boolean", "trueValues": WORDS},
        {"type": "number", "missingValues": WORDS},
        {"type": "date", "format": "%Y" + " -" * 1000},
    ],
    ids=["repeated-word", "spellings", "missing-values", "date-format"],
)
def test_schema_cannot_multiply_the_work_for_one_cell(field):
    with raises(DataError, key="data.schema"):
        DataSchema.from_dict({"fields": [{"name": "x", **field}]})
