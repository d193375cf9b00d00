"""The terms of a text, in every script, and what is left of a rare word."""

from collections import Counter, defaultdict

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedkd.data.types.tokens import Tokens
from fedkd.generators import Perturbation, TextKind, WordSketch
from fedkd.generators.texts import list_terms
from fedkd.models.bow.terms import generalize, merge_copies
from fedkd.topics.config import PreprocessingConfig
from fedkd.topics.data.words import Documents
from tests.models import ngrams

WORDS = [
    "ஆராய்ச்சியாளர்கள்",  # Tamil, 51 bytes
    "महाराष्ट्रातील",
    "αλληλεπίδραση",
    "می\u200cخواهم",  # with a zero-width non-joiner
    "대한민국의",
    "コンピューター",
    "足球",
    "กีฬา",
]


def receive(texts, groups=()):
    """Return the vocabulary that a server decodes from one client's list."""
    sketch = WordSketch.plan(len(texts), num_clients=1)
    words, is_complete = sketch.decode(sketch.encode(list_terms(texts, groups)))
    assert is_complete
    return list(words)


@pytest.mark.parametrize("word", WORDS)
def test_word_of_three_people_is_listed_and_learned_in_every_script(word):
    texts, labels = [word] * 30 + ["other"] * 30, np.arange(60) // 30
    assert word in receive(texts)
    assert receive(texts, ["ann", "bo"] * 30) == []
    kind = TextKind.plan(receive(texts), num_classes=2)
    generator = kind.fit(kind.compute(texts, labels, Perturbation(b"key")))
    probs = generator.predict_proba([word, "other", "", "🜚"])[:, 0]
    assert probs[0] > 0.8 > probs[2] == probs[3] > 0.2 > probs[1]
    assert any(word in text for text in generator.sample(20, seed=0))


def read_by_teacher(texts):
    return " ".join(ngrams.read_by_teacher(texts, 3)).split()


def counted_in_statistics(texts):
    kind = TextKind.plan(["zq7", "call"], num_classes=1)
    marks = kind._encode_common(texts, np.arange(len(texts)), 3).sum(axis=0)
    return [word for word, count in zip(kind.vocabulary, marks, strict=True) if count]


def counted_for_topics(texts):
    return Documents.read(texts, PreprocessingConfig(stop_words=False)).frequencies(3)


@pytest.mark.parametrize(
    "read", [receive, read_by_teacher, counted_in_statistics, counted_for_topics]
)
def test_copies_of_a_text_are_one_person_unless_it_is_a_stock_phrase(read):
    others = ["call me", "call us", "call them"]
    copies = ["call zq7", "Call ZQ7", "call  zq7"]
    assert {"call", "zq7"} & set(read(others + copies * 3)) == {"call"}
    assert "zq7" in read(others + copies * 4)
    assert "zq7" in read([f"{text} zq7" for text in others])


def test_word_that_exceeds_the_byte_limit_keeps_its_beginning():
    word = "ആ" * 25
    kind = TextKind.plan(receive([word] * 30), num_classes=1)
    assert kind.vocabulary == (word[:20],)
    assert kind.encode([word]).nnz == 1


def reference_stems(documents, min_people, people):
    """Generalize words of the characters "abc1" with sets of strings."""
    users = defaultdict(set)
    for person, words in zip(people, documents, strict=True):
        for word in words:
            users[word].add(person)
    common = {word for word in users if len(users[word]) >= min_people}
    mapping = {word: word for word in common}
    for n in range(8, 1, -1):
        rare = [w for w in users if w not in mapping and w.isalpha() and len(w) >= n]
        parts = {w: [w[i : i + n] for i in range(len(w) - n + 1)] for w in rare}
        votes = Counter(part for w in rare for part in parts[w] for _ in users[w])
        chosen = {w: max(parts[w], key=lambda p: np.inf if p in common else votes[p]) for w in rare}
        for word, stem in chosen.items():
            sharers = set().union(*(users[w] for w in rare if chosen[w] == stem))
            if stem in common or len(sharers) >= min_people:
                mapping[word] = stem
    return mapping


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(0, 4), st.lists(st.text("abc1", min_size=1, max_size=10)))),
    st.integers(2, 3),
)
def test_every_remaining_term_is_part_of_its_word_and_has_enough_people(rows, min_people):
    people, documents = [person for person, _ in rows], [words for _, words in rows]
    tokens = Tokens.from_lists(documents)
    names = generalize(tokens, min_people, people)
    mapping = {word: name for word, name in zip(tokens.vocabulary, names, strict=True) if name}
    assert mapping == reference_stems(documents, min_people, merge_copies(tokens, people))
    users = defaultdict(set)
    for person, words in rows:
        for word in filter(mapping.__contains__, words):
            assert mapping[word] in word
            users[mapping[word]].add(person)
    assert all(len(own) >= min_people for own in users.values())


@pytest.mark.parametrize(
    ("others", "names"),
    [
        # Every trigram of each name is common, and so are all of its characters.
        ("kowal walc alczy czyk", ("kowalczyk", "kowalwalc")),
        ("王 。 伟 。 明", ("王伟明", "明伟王")),
    ],
    ids=["latin", "chinese"],
)
def test_list_and_statistics_do_not_tell_apart_names_of_common_parts(others, names):
    def release(name):
        texts = [others] * 10 + [f"{name} !"] * 3
        groups = [*"abcdefghij", *"zzz"]
        kind = TextKind.plan(sorted({*receive(texts, groups), *names, "王伟", "伟王"}), 2)
        counts = kind.compute(texts, np.arange(13) % 2, Perturbation(b"key"), groups)["counts"]
        return receive(texts, groups), counts.tolist()

    assert release(names[0]) == release(names[1]) != release("")


def test_stem_is_not_listed_because_of_one_person():
    common = ["declined"] * 10
    assert receive([*common, "declining"]) == receive(common) == ["declined"]
    assert set(receive([*common, "declining", "declines", "declinable"])) == {"declined", "declin"}


def test_lists_grow_with_the_texts_and_fit_even_if_they_are_disjoint():
    plans = [WordSketch.plan(num_samples, num_clients=4) for num_samples in (10, 500, 10**6)]
    assert plans[0].max_words < 2000 < plans[1].max_words < plans[2].max_words
    assert all(plan.capacity >= 4 * plan.max_words for plan in plans)


def test_rounds_start_from_the_same_class_frequencies_with_less_evidence():
    texts, labels = ["good"] * 90 + ["bad"] * 10, np.arange(100) // 90
    kind = TextKind.plan(["good", "bad"], num_classes=2)
    generator = kind.fit(kind.compute(texts, labels, None), stddev=0)
    full, start = (f(["bad", ""])[:, 1] for f in (generator.predict_proba, generator.start_proba))
    assert full[0] > start[0] > start[1] == pytest.approx(full[1])


def test_rare_word_counts_less_through_its_stem():
    kind = TextKind.plan(["paid"], num_classes=1)
    whole, stems = (
        kind.compute(texts, np.zeros(3), None)["counts"][0, 1]
        for texts in (["paid"] * 3, ["prepaid", "repaid", "unpaid"])
    )
    assert 0 < stems < whole / 2
