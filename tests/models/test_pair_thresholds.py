"""A text in several pairs is one person's, for word lists, statistics, teachers and queries."""

import numpy as np
import pytest

from fedkd.data.samples import Samples
from fedkd.data.types.text import TextPairs
from fedkd.federation.releases.drawn_queries import Template
from fedkd.federation.releases.generators import declare_statistic
from fedkd.federation.releases.statistic import PrivateData
from fedkd.generators import Perturbation, TextKind
from fedkd.generators.texts import list_terms
from fedkd.models.bow.pairs import link_pairs, pair_terms, split_pair
from fedkd.models.spec import ModelSpec
from fedkd.pipeline.local_data import LocalData
from tests.models.ngrams import read_by_teacher

NAME = "okonkwo"
PREMISE = f"{NAME} has fever"
COMMON = [(f"mild fever {i}", f"has cough {i}") for i in range(12)]
ONE_PERSON = {
    "three hypotheses": [(PREMISE, f"is ill {i}") for i in range(3)],
    "that repeat it": [(PREMISE, f"{NAME} is ill {i}") for i in range(3)],
    "only in them": [("she has fever", f"{NAME} is ill {i}") for i in range(3)],
    "either side": [(PREMISE, "a"), ("b", PREMISE), (PREMISE, "c"), ("d", PREMISE)] * 2,
    "other spacing": [(PREMISE.upper(), "a"), (f" {PREMISE}", "b"), (PREMISE, "c")],
    "other punctuation": [(PREMISE + mark, f"is ill {i}") for i, mark in enumerate(("", ".", "!"))],
    "shuffled chain": [(f"{NAME} {i}", f"{NAME} {i + 1}") for i in (0, 2, 4, 1, 3)],
    "grid": [(f"{NAME} a{i}", f"{NAME} b{(i + j) % 3}") for j in range(3) for i in range(3)],
    "many passages": [(PREMISE, f"{NAME * (i % 2)} is ill {i}") for i in range(30)],
    "stock questions": [(t, f"q{i}") for t in (PREMISE, *"abcdefghijk") for i in range(3)],
}


def routes_with(name, own, groups=()):
    """Return the routes by which a name leaves a site that has these pairs beside common ones."""
    pairs = TextPairs([*COMMON, *own])
    groups = groups and [*map(str, range(len(COMMON))), *groups]
    listed = list_terms(pairs, groups)
    asked = [name, f"{name}_0", f"{name}_1"]  # A server may ask for words that no list has.
    kind = TextKind.plan(list(dict.fromkeys([*asked, *listed])), num_classes=2)
    total = kind.compute(pairs, np.arange(len(pairs)) % 2, Perturbation(b"key"), groups)
    generator = TextKind.plan(listed, num_classes=2)
    generator = generator.fit(generator.compute(pairs, np.zeros(len(pairs), int), None))
    queries, _ = Template.of(pairs).draw(generator, 100, run_seed=0)
    found = {
        "list": name in " ".join(listed),
        "statistics": total["counts"][:, 1:4].any(),
        "queries": name in " ".join(queries.as_text()),
        "teacher": name in " ".join(read_by_teacher(pairs, 2, groups)),
    }
    return {route for route, has_name in found.items() if has_name}


@pytest.mark.parametrize("own", ONE_PERSON.values(), ids=ONE_PERSON)
@pytest.mark.parametrize("name", [NAME, "娜"])
def test_name_in_a_shared_text_takes_no_route(name, own):
    own = [
        tuple(text.replace(NAME, name).replace(NAME.upper(), name.upper()) for text in pair)
        for pair in own
    ]
    assert not routes_with(name, own)
    assert not routes_with(name, own, groups=[f"p{i}" for i in range(len(own))])


@pytest.mark.parametrize("name", [NAME, "娜"])
def test_name_of_three_people_takes_every_route_unless_they_are_one_group(name):
    own = [(f"{name} has fever {i}", f"is ill {i}") for i in range(3)]
    assert routes_with(name, own) == {"list", "statistics", "queries", "teacher"}
    assert not routes_with(name, own, groups=["ada"] * 3)


def test_bigram_of_common_words_in_a_shared_text_is_removed():
    pairs = TextPairs([*COMMON, *(("fever mild", f"has cough x{i}") for i in range(3))])
    bigrams = read_by_teacher(pairs, 2)
    assert "mild_0 fever_0" in bigrams
    assert "fever_0 mild_0" not in bigrams


def test_stock_question_or_chain_of_texts_does_not_make_a_site_one_person():
    question = TextPairs((f"fine film {i}", "is it good") for i in range(12))
    assert "fine_0" in list_terms(question)
    assert len(set(link_pairs(question, ()))) == len(question)
    order = np.random.default_rng(0).permutation(40)
    texts = [f"{'fine ' * (i % 4 == 0)}film {i}" for i in range(41)]
    assert "fine_0" in list_terms(TextPairs((texts[i], texts[i + 1]) for i in order))


def test_class_of_one_premise_is_one_person_unless_dp_protects_it():
    pairs = TextPairs([*COMMON, *((PREMISE, f"has cough x{i}") for i in range(3))])
    labels = np.repeat([0, 1], [len(COMMON), 3])
    statistic = declare_statistic(TextKind)()
    kind = TextKind.plan(["mild_0"], num_classes=2)
    query = Template.of(pairs).query(2, statistic.parameters(kind))

    def counts(perturbation, groups=()):
        teacher = ModelSpec(model="bow")
        data = PrivateData(Samples.of(pairs, labels, groups), teacher, perturbation=perturbation)
        return statistic.compute(data, query)["counts"].tolist()

    source = Perturbation(b"key")
    people = [*"0123456789ab", "c", "c", "c"]
    assert counts(source) == counts(source, people) != counts(source, list("0123456789abcde"))
    assert counts(None) == kind.compute(pairs, labels, None)["counts"].tolist()


def test_pairs_of_one_premise_are_held_out_together():
    pairs = TextPairs((f"premise {i // 3}", f"hypothesis {i}") for i in range(150))
    _, held_out = LocalData(pairs, np.arange(150) % 3, Perturbation(b"key"), (), 2).split
    assert set(np.bincount(held_out // 3)) == {0, 3}


@pytest.mark.parametrize(
    "pair", [("a cat sat .", "a dog sat !"), ("猫在睡觉", "狗在睡觉"), ("a", "")]
)
def test_drawn_terms_are_read_back_as_the_same_terms(pair):
    (terms,) = pair_terms(TextPairs([pair])).to_lists()
    assert pair_terms(TextPairs([split_pair(" ".join(terms))])).to_lists() == [terms]
