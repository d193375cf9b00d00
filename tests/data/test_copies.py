"""Copies and near copies stay on one side of a split, and under DP no row moves another."""

from collections import Counter

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.data.checks.quality_checks import find_duplicates
from fedkd.data.samples import Samples
from fedkd.data.split.holdout import add_test_splits
from fedkd.data.split.independent import draw_positions
from fedkd.data.split.keys import split_keys
from fedkd.data.types.text import TextPairs
from fedkd.federation.splits import read_split_keys
from fedkd.generators.perturbation import Perturbation
from fedkd.pipeline.local_data import LocalData
from tests.errors import codes
from tests.made_up_texts import WORDS, made_up

SIGNATURE = " ".join(WORDS[:60])


def labeled(inputs, seed=0):
    return Samples.of(inputs, np.random.default_rng(seed).integers(2, size=len(inputs)))


def partition(keys):
    return sorted(np.flatnonzero(np.array(keys) == key).tolist() for key in set(keys))


def triples(count):
    return [[row, row + count, row + 2 * count] for row in range(count)]


def hold_out(*parts, **options):
    return add_test_splits([{"train": part} for part in parts], 0.2, 0, **options)


def reworded(text, copy):
    words = text.split()
    words[3 * copy : 3 * copy + 2] = made_up(1, 2, [copy, *text.encode()])[0].split()
    return " ".join(words)


@pytest.mark.parametrize(
    ("length", "edit"),
    [
        (2, lambda text, copy: f"{text} (ref {'abc'[copy]})"),
        (2, lambda text, copy: f"{text}, ticket #{sum(text.encode()) * 3 + copy}"),
        (3, lambda text, copy: [text, f"Fwd: {text.upper()}", f"{text}. Sent from my phone"][copy]),
        (20, reworded),
        (8, lambda text, copy: f"{'abc'[copy]} {text} {SIGNATURE}"),
    ],
)
def test_near_copies_share_a_key_and_other_texts_do_not(length, edit):
    texts = [edit(text, copy) for copy in range(3) for text in made_up(60, length)]
    assert partition(split_keys(labeled(texts))) == triples(60)


def test_near_copies_are_found_in_a_script_without_spaces():
    characters = np.random.default_rng(0).integers(0x4E00, 0x5E00, (60, 15))
    originals = ["".join(map(chr, row)) for row in characters]
    texts = [text + suffix for suffix in ("", "（转载）", "谢谢") for text in originals]
    assert partition(split_keys(labeled(texts))) == triples(60)


@pytest.mark.parametrize(
    "texts",
    [
        made_up(200, 8),
        [f"{text} {SIGNATURE}" for text in made_up(200, 8)],
        [f"{SIGNATURE} {number}" for number in range(200)],
        ["!" * number for number in range(1, 200)],
    ],
)
def test_unrelated_texts_have_no_keys_even_with_a_signature_or_template(texts):
    assert split_keys(labeled(texts)) == ()


def test_in_a_small_vocabulary_copies_are_told_from_coincidences():
    rng = np.random.default_rng(0)
    texts = [" ".join(rng.choice(WORDS[:28], 9)) for _ in range(100)]
    assert split_keys(labeled(texts)) == ()
    tagged = [f"{text} (ref {copy})" for copy in "abc" for text in texts]
    assert partition(split_keys(labeled(tagged))) == triples(100)


def test_a_template_per_class_leaves_every_class_on_both_sides():
    texts = [f"{template} {row}" for row in range(10) for template in made_up(30, 12)]
    (splits,) = hold_out(Samples.of(texts, np.arange(300) % 30)).sources
    assert np.bincount(splits["test"].label).tolist() == [2] * 30


def test_keys_do_not_depend_on_the_order_of_the_texts():
    samples = labeled([reworded(text, copy) for copy in range(3) for text in made_up(60, 10)])
    order = np.random.default_rng(0).permutation(len(samples))
    assert list(split_keys(samples.select(order))) == [split_keys(samples)[row] for row in order]


def test_pairs_are_copies_only_if_both_texts_are():
    premises = made_up(60, 30)
    hypotheses = made_up(180, 4, seed=1)
    assert split_keys(labeled(TextPairs(zip(premises * 3, hypotheses, strict=True)))) == ()
    tagged = [f"{premise} (ref {copy})" for copy in "abc" for premise in premises]
    pairs = TextPairs(zip(tagged, hypotheses[:60] * 3, strict=True))
    assert partition(split_keys(labeled(pairs))) == triples(60)


def test_near_copies_at_different_sites_are_on_one_side():
    texts = made_up(200, 8)
    sites = [
        labeled([f"{t} via {name}" for t in texts[at:][:120]], at)
        for name, at in (("a", 0), ("b", 80))
    ]
    holdout = hold_out(*sites)
    train, test = (
        {text[:-6] for splits in holdout.sources for text in splits[name].text}
        for name in ("train", "test")
    )
    assert not train & test and 30 <= len(test) <= 45
    assert [(note.code, note.details["num_copies"]) for note in holdout.notices] == [
        ("kept_together", 80)
    ]


def test_copies_of_a_given_test_set_are_tested_at_other_sites_too():
    texts = made_up(100, 8)
    given = {"train": labeled(texts[:40]), "test": labeled(texts[40:50])}
    first, second = add_test_splits([given, {"train": labeled(texts[30:])}], 0.2, 0).sources
    assert first["test"] is given["test"]
    assert set(texts[40:50]) <= set(second["test"].text) <= set(texts[40:])


def test_table_rows_at_two_sites_are_copies_unless_they_can_coincide():
    rng = np.random.default_rng(0)
    rows = rng.normal(size=(300, 4))
    sources = hold_out(labeled(rows[:200]), labeled(rows[100:], 1)).sources
    train, test = ({k for s in sources for k in s[name].record_keys} for name in ("train", "test"))
    assert not train & test
    coarse = np.c_[rng.integers(30, 80, 900), rng.normal(120, 15, 900).round(1)]
    coarse[[0, 300]] = 55, 190.5  # unique at each of two sites
    sites = [labeled(part).with_record_keys() for part in np.split(coarse, 3)]
    assert set(sites[0].record_keys) & set(sites[1].record_keys)
    together = hold_out(*sites)
    assert not together.notices
    for site, splits in zip(sites, together.sources, strict=True):
        assert splits["test"].record_keys == hold_out(site).sources[0]["test"].record_keys


def test_a_client_derives_its_keys_from_its_file_and_validates_on_whole_ones(tmp_path):
    samples = labeled([f"{text} (ref {copy})" for copy in "abc" for text in made_up(60, 6)])
    samples.write(tmp_path / "private.jsonl")
    keys = read_split_keys(tmp_path / "private.jsonl")
    arguments = samples.inputs, samples.label, Perturbation(b"secret"), (), 1
    train, held_out = LocalData(*arguments, split_keys=keys).split
    assert len(held_out) >= 15 and not set(train % 60) & set(held_out % 60)
    known = np.arange(180) < 60  # An earlier job trained on the first copy of every text.
    earlier = {"used": known, "trained": known}
    assert not len(LocalData(*arguments, earlier=earlier, split_keys=keys).split[1])
    labeled(made_up(180, 6)).write(tmp_path / "private.jsonl")
    assert read_split_keys(tmp_path / "private.jsonl") == ()


@pytest.mark.slow
@pytest.mark.parametrize(
    "samples",
    [
        labeled([f"{text} (ref {copy})" for copy in "ab" for text in made_up(20, 6)]),
        labeled(np.random.default_rng(0).integers(2, size=(40, 2))),
        Samples.of(made_up(40, 6), np.arange(40) % 2, [str(row // 2) for row in range(40)]),
    ],
)
def test_under_dp_removing_a_row_changes_at_most_one_row_of_the_training_set(samples):
    def trained(rows):
        (splits,) = hold_out(samples.select(rows), uses_dp=True).sources
        return Counter(
            zip(splits["train"].inputs.content_keys(), splits["train"].label, strict=True)
        )

    everyone = trained(range(40))
    assert 20 < everyone.total() < 40
    for row in range(40):
        others = trained(np.delete(np.arange(40), row))
        assert others <= everyone and (everyone - others).total() <= 1


def test_under_dp_equal_table_rows_are_spread_over_both_sides():
    positions = draw_positions(labeled(np.zeros((1000, 1))), 0, "test")
    assert np.histogram(positions, 5, (0, 1))[0] == pytest.approx(200, abs=45)


def test_duplicates_are_a_warning_only_where_they_weaken_a_guarantee():
    samples = Samples.of(made_up(20, 6) * 3, np.arange(60) % 2)
    assert not find_duplicates(samples)
    assert codes(find_duplicates(samples, uses_dp=True)) == ["duplicate_samples"]


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_a_run_on_near_copies_with_random_labels_reports_chance_and_a_note(tmp_path):
    labels = np.random.default_rng(0).integers(2, size=150)
    copies = [[f"{text} (ref {copy})" for text in made_up(150, 8)] for copy in "abcdef"]
    sites = [
        pd.DataFrame({"text": copies[at] + copies[at + 3], "label": [*labels, *labels]})
        for at in range(3)
    ]
    overrides = {"run.baselines": False, "run.output_dir": str(tmp_path), "algorithm.rounds": 1}
    result = fedkd.fit(sites, "label", overrides=overrides)
    assert result.metrics.accuracy.iloc[0] < 0.75
    assert codes(result.notes).count("kept_together") == 1
    assert "kept_together" not in codes(result.warnings)
    assert result.report.read_text("utf-8").count("the splits keep together") == 1
