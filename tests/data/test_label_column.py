"""Markers for unlabeled rows, ratings and class codes in a label column."""

from functools import partial

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.roles.data_profile import ColumnRoles, read_tables
from fedkd.data.roles.features import profile_tables
from fedkd.data.roles.label_column import find_scale, is_quantity, read_label_column
from fedkd.data.unlabeled import find_unlabeled
from tests.errors import raises
from tests.tickets import fit_quickly, label_settings, notices, tickets


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("labels", "markers"),
    [
        ("-1,0,1,2", "-1"),
        ("-1,1,2,3,4,5", "-1"),
        ("-1,billing,login", "-1"),
        ("-100,0,1", "-100"),
        ("−1,0,1,2", "−1"),
        ("a,b,#VALUE!", "#VALUE!"),
        ("1,2,4,5,99", "99"),
        ("0,1,999", "999"),
        ("no,yes,99", "99"),
        ("1,2,3,98,99,-1", "98,99,-1"),
        ("1,2,3,98", ""),
        ("9,19,99", ""),
        (",".join(map(str, range(100))), ""),
        ("-1,0,1", ""),
        ("-1,+1", ""),
        ("-1,0", ""),
        ("-2,-1,0,1,2", ""),
        ("neg,pos,unsup", "unsup"),
        ("a,b,Unlabelled,not_labeled,?", "Unlabelled,not_labeled,?"),
        ("entailment,neutral,-", "-"),
        ("-,+,++", ""),
        ("1 star,2 stars,3 stars,N/A", "N/A"),
        ("billing,login,unknown", ""),
    ],
)
def test_markers_are_told_from_classes(labels, markers):
    assert find_unlabeled(labels.split(",")) == set(markers.split(",")) - {""}
    assert not find_unlabeled(labels.split(","), declared=markers.split(","))


@pytest.mark.parametrize(
    ("column", "names", "positions"),
    [
        ("label", "1.0 out of 5 stars|4.5 out of 5 stars|2.0 out of 5 stars", (1, 4.5, 2)),
        ("label", "1,0 von 5 Sternen|4,5 von 5 Sternen|2,0 von 5 Sternen", (1, 4.5, 2)),
        ("label", "Rated 1 out of 5|Rated 3 out of 5|Rated 2 out of 5", (1, 3, 2)),
        ("label", "★☆☆|★★★|★½☆", (1, 3, 1.5)),
        ("label", "⭐️|⭐️⭐️|⭐️⭐️⭐️", (1, 2, 3)),
        ("label", "10/10|2/10|7/10", (10, 2, 7)),
        ("label", "1 star|4.5 stars|2-star", (1, 4.5, 2)),
        ("label", "P0|P1|P3", (0, 1, 3)),
        ("label", "Sev-1|Sev-2|Sev-3", (1, 2, 3)),
        ("label", "1 - Very poor|2|3 - Fair|5 - Excellent", (1, 2, 3, 5)),
        ("priority", "1 - Blocker|2 - Soon|3 - Some day", (1, 2, 3)),
        ("sentiment", "-1 (sad)|0 (calm)|+1 (glad)", (-1, 0, 1)),
        ("label", "0.5|1|2.5", (0.5, 1, 2.5)),
        ("label", "topic_1_x|topic_2_x|topic_3_x", ()),
        ("label", "LABEL_0|LABEL_1|LABEL_2", ()),
        ("label", "E10|E11|E13", ()),
        ("label", "01_news|02_sport|03_art", ()),
    ],
)
def test_rating_has_the_position_of_its_number(column, names, positions):
    names = names.split("|")
    assert find_scale(column, names) == dict(zip(names, positions, strict=False))


CODES = np.random.default_rng(0).choice(np.arange(1000.0, 9000, 10), 40, replace=False).repeat(6)
AMOUNTS = np.random.default_rng(0).lognormal(5, 1, 600).round()


@pytest.mark.parametrize(
    ("column", "values", "is_table", "expected"),
    [
        ("label", CODES, False, False),
        ("label", CODES, True, False),
        ("label", np.append(CODES, [-1] * 99), False, False),
        ("queue", CODES, False, None),
        ("price", CODES, False, True),
        ("rent", CODES, True, True),
        ("label", AMOUNTS, False, True),
        ("target", AMOUNTS, True, True),
    ],
)
def test_codes_with_gaps_are_no_quantity(column, values, is_table, expected):
    assert is_quantity(column, values, is_table=is_table) is expected


def partly_labeled(classes, seed):
    rows = tickets(classes, 120, seed)
    return rows.assign(label=rows.label.mask(rows.index % 3 == 0, -1))


@pytest.mark.slow
def test_minus_one_is_unlabeled_in_training_scores_and_personalization(capsys):
    sites = [
        partly_labeled([1, 2, 3, 4], seed).rename(columns={"label": "stars"}) for seed in (0, 1)
    ]
    result = fit_quickly(sites)
    assert result.student.classes_.tolist() == [1, 2, 3, 4]
    assert label_settings(result)["values"] == {"1": 1, "2": 2, "3": 3, "4": 4}
    assert [note.startswith("Dropped 40 ") for note in notices(result, "excluded_classes")] == [
        True
    ] * 2
    line = capsys.readouterr().err.splitlines()[0]
    assert "'stars'" in line and "1 < 2 < 3 < 4" in line and "80 rows with '-1'" in line
    new = partly_labeled([1, 2, 3, 4], 2)
    labeled = new[new.label > 0]
    assert (
        result.student.score(new, new.label) == result.student.score(labeled, labeled.label) > 0.8
    )
    own = [fedkd.personalize(result.student, r, r.label, teacher=None) for r in (new, labeled)]
    np.testing.assert_array_equal(*(student.predict_proba(new) for student in own))


@pytest.mark.slow
def test_listed_marker_stays_a_class():
    sites = [partly_labeled([0, 1, 2], seed) for seed in (0, 1)]
    student = fit_quickly(sites, {"labels.keep": [-1, 0, 1, 2]}).student
    assert student.classes_.tolist() == [-1, 0, 1, 2]


def test_scale_around_zero_is_not_read_as_another_sites_numbers_with_a_marker():
    with raises(ValueError, code="different_coding"):
        fit_quickly([tickets([0, 1, 2]), tickets([-1, 0, 1])])


@pytest.mark.parametrize(("lowest", "num_labeled"), [([-1] * 90, 210), ([-1] * 89 + [-2], 300)])
def test_marker_is_no_value_of_a_quantity_without_negative_ones(lowest, num_labeled):
    rows = tickets([0], 300).assign(label=[*lowest, *np.arange(210) / 4])
    rows.to_csv("a.csv", index=False)
    sources = resolve_sources("a.csv")
    roles = ColumnRoles("text", "label", None)
    tables = read_tables(sources, roles)
    summarize = partial(profile_tables, sources, tables, roles)
    profile = read_label_column(tables, roles, summarize, bins=None, settings={}).profile
    assert profile.num_samples == num_labeled
    assert (profile.bins.edges[0] >= 0) == (num_labeled == 210)


def test_site_with_only_markers_is_named():
    with raises(ValueError, key="sites[1]"):
        fit_quickly([tickets([0, 1, 2]), tickets([-1])])


@pytest.mark.slow
def test_topics_are_not_scored_against_a_marker():
    sites = [partly_labeled([0, 1, 2], seed) for seed in (0, 1)]
    blank = [rows.assign(label=rows.label.replace(-1, pd.NA).astype("Int64")) for rows in sites]
    marked, missing = (fedkd.fit(own, topics=3, progress=False).metrics for own in (sites, blank))
    assert marked["nmi"].tolist() == missing["nmi"].tolist()


@pytest.mark.slow
def test_renamed_classes_get_the_order_of_their_new_names():
    sites = [tickets(["a", "b", "c"], seed=seed) for seed in (0, 1)]
    result = fit_quickly(sites, {"labels.rename": {"a": "high", "b": "low", "c": "medium"}})
    assert label_settings(result)["values"] == {"low": 0, "medium": 1, "high": 2}
