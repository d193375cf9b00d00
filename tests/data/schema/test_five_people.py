"""Nothing in a draft rests on fewer than five people."""

import numpy as np
import pandas as pd
import pytest

from fedkd.columns.people import ONE_ROW_EACH
from fedkd.data.bins import assign_bins, quantile_bins
from fedkd.data.schema import apply_schema, draft_schema
from fedkd.errors import DataError
from tests.errors import raises

RNG = np.random.default_rng(0)
ROWS = pd.DataFrame(
    {
        "age": RNG.integers(20, 70, 200),
        "income": RNG.normal(50_000, 9000, 200).round(),
        "born": pd.Timestamp("1980-01-01") + pd.to_timedelta(RNG.integers(0, 3000, 200), "D"),
        "job": RNG.choice(["cook", "nurse"], 200),
    }
)


def with_outliers(income, count, **changes):
    born = pd.Timestamp("1700-01-01") + pd.Timedelta(days=income / 1000)
    rare = ROWS[:count].assign(income=income + 1.0 * np.arange(count), born=born, job="senator")
    return pd.concat([ROWS, rare.assign(**changes)], ignore_index=True)


def test_four_people_show_in_no_range_or_category_but_five_do():
    four = draft_schema([with_outliers(7e6, 4)])
    assert four == draft_schema([with_outliers(9e6, 4)])
    assert four["income"].bounds[1] < 1e5 and four["job"].levels == ("cook", "nurse")
    five = draft_schema([with_outliers(7e6, 5)])
    assert five["income"].bounds[1] >= 7e6 and "senator" in five["job"].levels


@pytest.mark.parametrize("num_copies", [5, 20])
def test_copies_of_a_row_count_once(num_copies):
    once = with_outliers(7_312_345, 1)
    assert draft_schema([once, *[once[-1:]] * num_copies]) == draft_schema([once])


def test_rows_that_are_equal_by_chance_are_different_people():
    answers = {"sex": ["f", "m"] * 20, "smoker": ["no"] * 30 + ["yes"] * 10}
    assert draft_schema([answers])["smoker"].levels == ("no", "yes")


def test_equal_rows_of_categories_that_imply_each_other_are_different_people():
    lecturers = np.repeat(np.arange(100), 6)
    ratings = {
        "lecturer": [f"L{n}" for n in lecturers],
        "school": [f"S{n % 14}" for n in lecturers],
    }
    assert len(draft_schema([ratings])["lecturer"].levels) == 100


def test_many_visits_of_one_person_move_no_range():
    visits = with_outliers(7e6, 60).assign(person=[*range(200), *[200] * 60])
    schema = draft_schema([visits], group="person")
    assert schema["income"].bounds[1] < 1e5 and schema["income"].typical_range is None
    assert schema["born"].bounds[0] > 0 and "senator" not in schema["job"].levels


def test_bounds_do_not_tell_whether_anyone_has_a_flag():
    drafts = [draft_schema([ROWS.assign(flag=(ROWS.index < count) * 1)]) for count in (0, 3)]
    assert drafts[0] == drafts[1] and drafts[0]["flag"].bounds == (0, 1)


def test_four_people_alone_get_no_range():
    assert draft_schema([ROWS[:4]])["age"].bounds == (-np.inf, np.inf)


def test_drafted_range_neither_clips_nor_refuses():
    table = with_outliers(7e6, 1)
    columns, findings = apply_schema(draft_schema([table]), table, repair=True)
    assert columns["income"][-1] == 7e6 and not any(found.is_violation for found in findings)


@pytest.mark.parametrize(
    ("count", "people"), [(4, ONE_ROW_EACH), (40, np.array([*range(200), *[200] * 40]))]
)
def test_bins_do_not_show_a_few_peoples_labels(count, people):
    first, second = (
        quantile_bins(np.append(ROWS.income, [outlier] * count), 5, people)
        for outlier in (7e6, 9e6)
    )
    assert first == second and first.edges[-1] < 1e5


def test_each_bin_has_five_people():
    target = ROWS.income.to_numpy()[:30]
    assert np.bincount(assign_bins(target, quantile_bins(target, 15).edges)).min() >= 5
    with raises(DataError, code="too_few_people"):
        quantile_bins(np.append(np.zeros(50), [1, 2, 3]), 4)
