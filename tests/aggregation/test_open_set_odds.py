"""A server that chooses the transfer set cannot find one person's name in ``open_set_odds``."""

import inspect
import string

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

import fedkd
from fedkd.errors import ArgumentError
from fedkd.federation.privacy.config import PrivacyPolicy
from tests.errors import raises

NUM_PEOPLE = 40
NUM_NAMES = 2 * NUM_PEOPLE  # The first half are in the private data.
NUM_FILLERS = 400  # A table encodes only as many categories as its number of rows supports.
SYMPTOMS = ("fever", "cough", "rash", "pain")


def attack_auc(kind: str, records_per_person: int = 1, *, grouped: bool = False, **options):
    """Return a membership attack's score, from the odds of queries that differ only in a name."""
    rng = np.random.default_rng(0)
    names = ["".join(row) for row in rng.choice([*string.ascii_lowercase], (NUM_NAMES, 9))]
    people = np.repeat(names[:NUM_PEOPLE], records_per_person)
    labels = rng.integers(2, size=NUM_PEOPLE).repeat(records_per_person)
    private = pd.DataFrame({"name": people, "symptom": rng.choice(SYMPTOMS, len(people))})
    queries = pd.DataFrame({"name": names, "symptom": SYMPTOMS[0]})
    fillers = pd.DataFrame({"name": "anonymous", "symptom": rng.choice(SYMPTOMS, NUM_FILLERS)})
    transfer = pd.concat([queries, fillers], ignore_index=True)
    if kind == "texts":
        private = private.agg(" has ".join, axis=1)
        transfer = transfer.agg(" has ".join, axis=1)
    else:
        # Two columns of strings alone would be text pairs.
        private, transfer = (rows.assign(visits=1) for rows in (private, transfer))
        options["input_column"] = ["name", "symptom", "visits"]
    groups = people if grouped else None
    odds = fedkd.open_set_odds(private, labels, transfer, groups=groups, **options)
    return roc_auc_score(np.arange(NUM_NAMES) < NUM_PEOPLE, odds[:NUM_NAMES])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["texts", "table"])
def test_names_in_one_record_are_hidden_by_default(kind):
    # Guessing has a standard deviation of 0.065 with 40 names of each kind.
    assert attack_auc(kind) == pytest.approx(0.5, abs=0.2)
    assert attack_auc(kind, min_document_frequency=1) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["texts", "table"])
def test_groups_hide_names_in_several_records_of_one_person(kind):
    assert attack_auc(kind, 3, grouped=True) == pytest.approx(0.5, abs=0.2)
    assert attack_auc(kind, 3) > 0.9


def test_default_threshold_is_that_of_a_scenario():
    parameter = inspect.signature(fedkd.open_set_odds).parameters["min_document_frequency"]
    assert parameter.default == PrivacyPolicy().min_document_frequency


def test_odds_are_finite_if_every_word_is_rare():
    odds = fedkd.open_set_odds(["apple", "brick"], [0, 1], ["apple", "cloud", "drum"])
    assert np.isfinite(odds).all()


@pytest.mark.parametrize(
    ("key", "value"),
    [("groups", ["ann"]), ("min_document_frequency", 0), ("min_document_frequency", 0.5)],
)
def test_invalid_protection_settings_are_refused(key, value):
    with raises(ArgumentError, key=key):
        fedkd.open_set_odds(["good film"] * 2, [0, 0], ["fine film"], **{key: value})
