"""Groups are found by their values, beside texts as in tables."""

from hashlib import md5
from uuid import UUID

import numpy as np
import pytest

from fedkd.data.roles.data_profile import ColumnRoles, is_identifier
from fedkd.data.roles.groups import find_group
from fedkd.data.roles.value_counts import ValueCounts

ROWS = np.arange(600)
RNG = np.random.default_rng(0)
TEXTS = [f"please look at my request number {row}" for row in ROWS]
LABELS = RNG.integers(3, size=len(ROWS))
TICKETS = RNG.permutation(ROWS // 3)
FEW = RNG.integers(25, size=len(ROWS))
WORDS = [first + second for first in ("Ba", "Lo", "Mi", "Ru", "Te") for second in "dknrs"]
BESIDE_TEXTS = pytest.mark.parametrize("is_table", [False, True], ids=["text", "table with text"])


def guess(columns, *, is_table=False, labels=LABELS, text=TEXTS, other_site=None):
    """Return the group or the question about it. By default, a second site has the same values."""
    columns = {name: list(cells) for name, cells in columns.items()}
    columns |= {"body": list(text), "label": list(labels)}
    features = tuple(columns)[:-1]
    roles = (
        ColumnRoles("", "label", None, features) if is_table else ColumnRoles("body", "label", None)
    )
    return find_group(columns, roles, sites=[columns, columns | (other_site or {})])


def uuid(number):
    return str(UUID(bytes=md5(str(number).encode(), usedforsecurity=False).digest()))


@BESIDE_TEXTS
@pytest.mark.parametrize("spell", [int, float, "INC-{}".format, "2024/{:05}".format, uuid])
def test_ticket_id_is_suggested_under_any_name(spell, is_table):
    labels = np.where(ROWS % 10, LABELS[TICKETS], LABELS)  # Some tickets change their label.
    columns = {"agent_id": FEW, "工单": map(spell, TICKETS)}
    question = guess(columns, labels=labels, is_table=is_table)
    assert (question.choices, question.guess) == (("工单", "none"), "none")


@pytest.mark.parametrize(
    ("name", "cells"),
    [("ticket_id", TICKETS), ("Vorgang", list(map(uuid, TICKETS))), ("doc_id", ROWS // 30)],
)
def test_id_is_suggested_even_if_its_labels_vary(name, cells):
    assert guess({name: cells}).choices[0] == name


@BESIDE_TEXTS
def test_categories_dates_and_quantities_are_no_groups(is_table):
    score = RNG.integers(150, size=len(ROWS))
    columns = {
        "agent_id": FEW,
        "assignee name": [WORDS[index] for index in FEW],
        "category": [f"C{value // 5}" for value in score],  # Each has one label.
        "created": np.datetime_as_string(np.datetime64("2024-01-01") + score),
        "score": score,
        "minutes": RNG.integers(200, size=len(ROWS)),
        "utterance_id": ROWS % 25,
        "id": np.maximum(ROWS, 3),
    }
    assert guess(columns, labels=score // 50, is_table=is_table) is None


def test_copies_of_a_text_are_no_evidence_of_a_group():
    copies = [TEXTS[row] for row in TICKETS]
    assert guess({"hash": map(uuid, TICKETS)}, labels=LABELS[TICKETS], text=copies) is None


@BESIDE_TEXTS
@pytest.mark.parametrize(
    "pattern", ["{}", "Re: {}", "{} problem", "A question about {}", "订单{}问题", "ปัญหา{}"]
)
def test_subject_line_is_no_person(pattern, is_table):
    subjects = [pattern.format(WORDS[index]) for index in FEW]
    assert guess({"Subject": subjects}, is_table=is_table) is None
    assert guess({"Subject": subjects, "customer_id": TICKETS}, is_table=is_table) == "customer_id"


def test_long_subject_lines_are_an_input_of_a_table():
    assert not is_identifier("subject", ValueCounts(TEXTS))


@pytest.mark.parametrize("spell", [int, "sub-{:02}".format, uuid, lambda n: WORDS[n].upper()])
def test_coded_subject_of_a_study_is_a_person(spell):
    subjects = list(map(spell, FEW))
    assert guess({"subject": subjects}) == "subject"
    assert guess({"subject": subjects}, is_table=True, text=ROWS) == "subject"


def test_named_subject_is_a_person_unless_other_sites_have_it_too():
    table = {"is_table": True, "text": ROWS}
    names = {"subject": [WORDS[index] for index in FEW]}
    others = {"subject": [f"{name}o" for name in names["subject"]]}
    assert guess(names, other_site=others, **table) == "subject"
    assert guess({"subject": map("Rat {}".format, FEW)}, **table) == "subject"
    for question in (guess(names, **table), guess(names, other_site=others)):
        assert (question.choices[0], question.guess) == ("subject", "none")
