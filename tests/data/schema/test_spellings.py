"""Predictions read every spelling that has one meaning, and refuse the columns that have none."""

import numpy as np
import pandas as pd
import pytest

from fedkd.data.schema import draft_schema
from fedkd.errors import DataError
from fedkd.models.tabular.preprocessing import TableEncoder
from tests.errors import raises

RNG = np.random.default_rng(0)
ROWS = pd.DataFrame(
    {
        "income": RNG.integers(1000, 99_000, 60),
        "cost": RNG.uniform(1, 9000, 60).round(2),
        "seen": pd.Timestamp("2021-01-01") + pd.to_timedelta(RNG.integers(0, 365, 60), "D"),
        "smoker": RNG.choice(["yes", "no", "Früher"], 60),
    }
)


def numbers(name, group, decimal=".", rows=ROWS):
    marks = str.maketrans({",": group, ".": decimal})
    return [f"{value:,}".translate(marks) for value in rows[name].tolist()]


def dates(pattern):
    return ROWS.seen.dt.strftime(pattern).tolist()


def encoder(**changes):
    return TableEncoder.from_schema(draft_schema([ROWS.assign(**changes)]))


SPELLINGS = {
    "income": [numbers("income", group) for group in ("", ",", " ", "\xa0", "'")],
    "cost": [numbers("cost", *marks) for marks in (("", "."), ",.", ".,", " ,", "'.", ("", ","))],
    "seen": list(map(dates, ["%Y-%m-%d", "%d.%m.%Y", "%Y/%m/%d", "%d %b %Y", "%B %d, %Y"])),
    "smoker": [list(map(case, ROWS.smoker)) for case in (str, str.upper, str.lower, str.title)],
}


@pytest.mark.parametrize("seed", range(12))
def test_spelling_does_not_change_the_features(seed):
    rng = np.random.default_rng(seed)
    trained, given = (
        {name: options[rng.integers(len(options))] for name, options in SPELLINGS.items()}
        for _ in range(2)
    )
    del trained["smoker"]  # Its letter case decides the order of the features.
    expected = encoder(seen=dates("%Y-%m-%d")).transform(ROWS)
    student = encoder(**trained)
    np.testing.assert_array_equal(student.transform(pd.DataFrame(given)), expected)
    np.testing.assert_array_equal(student.transform(pd.DataFrame(given)[7:8]), expected[7:8])


@pytest.mark.parametrize(
    ("trained", "name", "cells", "cause"),
    [
        ({}, "income", numbers("income", "."), "thousands"),
        ({}, "income", ROWS.income / 1000, "thousands"),
        ({}, "cost", ["1,250"] * 60, "decimals or thousands"),
        ({}, "cost", ["70,5"] + ["1.250"] * 59, "factor of 1,000"),
        ({}, "cost", [f"{cost} mg" for cost in ROWS.cost], "not numbers"),
        ({}, "seen", dates("%m/%d/%Y"), "day or the month"),
        ({"seen": dates("%m/%d/%Y")}, "seen", dates("%d/%m/%Y"), "day first"),
        ({}, "smoker", ["Y", "N"] * 30, "none of the categories"),
    ],
)
def test_ambiguous_or_unreadable_column_is_refused(trained, name, cells, cause):
    with raises(DataError, code="unreadable_column", value=name, mentions=[cause]):
        encoder(**trained).transform(ROWS.assign(**{name: cells})[:20])


def test_a_files_clear_decimal_mark_settles_its_other_numbers():
    spelled = encoder().transform(ROWS.assign(cost=["1.250", "70,5"] * 30))
    np.testing.assert_array_equal(spelled, encoder().transform(ROWS.assign(cost=[1250, 70.5] * 30)))


def test_few_mistakes_and_imputed_integers_are_not_refused():
    rows = ROWS.astype({"cost": object, "income": float})
    rows.loc[0, ["cost", "income"]] = "lost", 83.733
    with pytest.warns(RuntimeWarning, match="lost"):
        features = encoder().transform(rows)
    np.testing.assert_array_equal(features[1:], encoder().transform(ROWS)[1:])
