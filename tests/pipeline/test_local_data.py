"""The safeguards without DP hold in each reply of anchored rounds, for each kind of teacher."""

from dataclasses import asdict

import numpy as np
import pytest

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.generators.perturbation import Perturbation
from fedkd.models.bow.model import BagOfWords
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.tabular.mlp import MLP
from fedkd.pipeline.local_data import LocalData

NAMES = "xqzjvk", "jwyxpu"  # They share no three letters with any other word.
WORDS = ["good", "bad"] * 30
LABELS = np.tile([0, 1], 30)
PEOPLE = [f"person {row // 2}" for row in range(60)]
SECRET = Perturbation(bytes(32))
TRAIN, HELD_OUT = 0, 1
BOW = BagOfWords(num_features=4096, hidden_size=4, max_steps=3)
NETWORK = MLP(hidden_sizes=(4,), max_steps=3)


def texts(words):
    """The numbers keep two texts from being copies, which would count as one person."""
    return Texts([f"{word} film {row}" for row, word in enumerate(words)])


def table(**declaration):
    schema = DataSchema.from_dict({"fields": [{"name": "note", **declaration}]})
    return lambda words: TableRows.from_arrays({"note": np.array(words, object)}, schema)


CATEGORIES = table(constraints={"enum": ["good", "bad", *NAMES]})
FREE_TEXT = table(freeText=True, vocabulary=["good", "bad", *NAMES])
# The inputs, the student and the teacher. Another teacher than the student learns a correction.
ROUTES = {
    "text": (texts, BOW, BOW),
    "text, correction": (texts, BOW, BagOfWords(num_features=2048, max_steps=3)),
    "category": (CATEGORIES, NETWORK, NETWORK),
    "category, correction": (CATEGORIES, NETWORK, MLP(hidden_sizes=(), max_steps=3)),
    "category, estimator": (CATEGORIES, NETWORK, SklearnModel(estimator="LogisticRegression")),
    "word in a table": (FREE_TEXT, NETWORK, NETWORK),
}


def replies(route, words, groups=(), min_frequency=2):
    """Return every array that a client sends in a round, to a server that queries both names."""
    to_inputs, model, teacher = ROUTES[route]
    data = LocalData(to_inputs(words), LABELS, SECRET, groups, min_frequency)
    queries = to_inputs(["good", "bad", *NAMES] * 10)
    student = model.build(2, seed=0, public_inputs=queries, fit_inputs=queries)
    logits = data.predict(student, model)
    probs = data.teach(student, model, teacher, queries, share=1, temperature=2, seed=0)
    return asdict(data.validate(logits, logits)) | {"probs": probs}


def changed_replies(route, part, num_rows, groups=(), min_frequency=2):
    """Return the names of the arrays that depend on which of the two names some rows have."""
    rows = LocalData(WORDS, LABELS, SECRET, groups, min_frequency).split[part][:num_rows]
    datasets = ([value if row in rows else WORDS[row] for row in range(60)] for value in NAMES)
    first, second = (replies(route, words, groups, min_frequency) for words in datasets)
    return {name for name in first if not np.array_equal(first[name], second[name])}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    ("part", "exposed"), [(TRAIN, {"probs", "expected"}), (HELD_OUT, {"losses"})]
)
def test_name_of_one_person_changes_no_reply(route, part, exposed):
    assert not changed_replies(route, part, 1)
    assert not changed_replies(route, part, 2, PEOPLE)
    assert changed_replies(route, part, 2) == exposed  # Two people suffice.


@pytest.mark.parametrize("route", ROUTES)
def test_higher_minimum_hides_a_name_of_two_people(route):
    assert not changed_replies(route, TRAIN, 2, min_frequency=3)


@pytest.mark.parametrize("groups", [(), PEOPLE], ids=["records", "people"])
def test_class_sizes_get_the_same_noise_for_any_student(groups):
    """The server could otherwise average the noise away over the rounds."""
    data = LocalData(WORDS, LABELS, SECRET, groups, 2)
    students = np.random.default_rng(0).normal(size=(2, 60, 2))
    first, second = (data.validate(logits, students[0]).observed for logits in students)
    assert np.array_equal(first, second)


@pytest.mark.parametrize("rows_per_person", [1, 3])
def test_class_sizes_have_noise_of_one_and_a_half_people(rows_per_person):
    labels = np.repeat(LABELS, rows_per_person)
    groups = [str(row // rows_per_person) for row in range(len(labels))]
    logits = np.zeros((len(labels), 2))
    errors = []
    for key in range(150):
        data = LocalData(labels, labels, Perturbation(bytes([key])), groups, 2)
        train, held_out = data.split
        assert not {groups[row] for row in train} & {groups[row] for row in held_out}
        exact = np.bincount(labels[train]) / rows_per_person
        errors.append(data.validate(logits, logits).observed - exact)
    assert np.std(errors) == pytest.approx(1.5, rel=0.15)
    assert abs(np.mean(errors)) < 0.3
