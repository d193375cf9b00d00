"""Users of ``distill`` and ``predict`` hear about columns and cells that a student misreads."""

import warnings

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression

import fedkd
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.data.coverage.column_summaries import ColumnSummary
from fedkd.data.coverage.site_differences import find_recoding
from fedkd.data.schema import DataSchema
from fedkd.errors import DataError
from tests.errors import raises

RNG = np.random.default_rng(0)
ROWS = pd.DataFrame({"hours": RNG.uniform(0, 5000, 200), "ward": RNG.integers(1, 4, 200)})
TEACHER = LogisticRegression().fit(ROWS, ROWS.hours > 2500)
HOURS = {"name": "hours", "type": "number", "constraints": {"minimum": 0, "maximum": 5000}}
WARD = {"name": "ward", "type": "integer", "constraints": {"enum": [1, 2, 3]}}


def distill(transfer=ROWS, **options):
    return fedkd.distill(TEACHER, transfer, epochs=1, num_augmented=0, **options)


def notices(function, *args):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        function(*args)
    texts = (warning.message.args[0] for warning in caught)
    return {text.code: text.details for text in texts if hasattr(text, "code")}


def test_distill_reports_a_leftover_label_and_a_constant_column():
    found = notices(distill, ROWS.assign(ward=1, outcome=ROWS.hours > 2500))
    assert found["unused_column"]["columns"] == ["outcome"]
    assert found["constant_column"]["columns"] == ["ward"]
    assert not notices(distill).keys() & {"unused_column", "constant_column"}


@pytest.mark.parametrize(
    ("fields", "column", "value", "code"),
    [
        (None, "hours", -999, "missing_value_code"),
        ([HOURS, WARD], "hours", 6000, "outside_schema"),
        ([HOURS, WARD], "ward", 4, "outside_schema"),
    ],
)
def test_one_bad_cell_among_many_is_reported(fields, column, value, code):
    result = distill(schema=fields and DataSchema.from_dict({"fields": fields}))
    rows = ROWS.copy()
    assert not notices(result.predict, rows)
    rows.loc[0, column] = value
    (finding,) = notices(result.predict, rows)[code]["findings"]
    assert (finding["column"], finding["count"]) == (column, 1)


def test_file_without_a_column_is_refused_with_a_remedy(tmp_path):
    distill().save(tmp_path / "student")
    ROWS[["hours"]].to_csv(file := tmp_path / "new.csv", index=False)
    with raises(DataError, value="ward", mentions=["empty column"]):
        predict_arguments(tmp_path / "student", [str(file)])


def test_counts_with_another_rare_minimum_are_not_recoded():
    def summarize(values):
        return ColumnSummary.of(np.repeat(values, 20).astype(float))

    peers = [summarize([6, 8, 9, 10, 11])] * 2
    assert find_recoding(summarize([7, 8, 9, 10, 11]), peers) == ([], [])
    assert find_recoding(summarize([7, 9, 10, 11, 12]), peers)[0]
