"""The contract of every generator: sums, sensitivity, validity and safe serialization."""

import json
from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.errors import ArgumentError, ReleaseError
from fedkd.generators import (
    MAX_GENERATOR_BYTES,
    SENSITIVITY,
    EmbeddingKind,
    TableKind,
    TextKind,
    load_generator,
)
from tests.errors import codes, raises
from tests.generators.assertions import assert_sensitivity, assert_valid, flat
from tests.generators.conftest import bounded

EXTREMES = [0.0, 1.0, -1.0, 1e-300, 1e300, -1e300, np.inf, np.nan]


@settings(max_examples=25, deadline=None)
@given(st.integers(1, 300), st.integers(2, 48), st.integers(0, 2), st.integers(0, 99))
def test_table_sensitivity_holds_and_is_tight_for_any_plan(width, num_bins, moments, seed):
    rng = np.random.default_rng(seed)
    fields = [bounded(f"x{index}", "number", -1, 1) for index in range(width)]
    kind = TableKind(2, DataSchema.from_dict({"fields": fields}), num_bins, moments)
    cells = np.vstack([rng.choice(EXTREMES, (2, width)), np.ones((1, width))])
    rows = TableRows.from_python(cells, "rows")
    assert assert_sensitivity(kind, rows, rng.integers(2, size=3)) > 0.85 * SENSITIVITY


@settings(max_examples=40, deadline=None)
@given(st.integers(1, 200), st.floats(0, 1), st.integers(0, 99))
def test_embedding_sensitivity_holds_for_any_plan_and_values(dim, fraction, seed):
    rng = np.random.default_rng(seed)
    kind = EmbeddingKind(2, dim, round(fraction * dim))
    special = [rng.choice(EXTREMES, dim), 1e9 * np.eye(dim)[0], np.zeros(dim), np.full(dim, 1e-160)]
    inputs = np.vstack([*special, rng.normal(size=(2, dim))])
    assert assert_sensitivity(kind, inputs, rng.integers(2, size=6)) > 0.95 * SENSITIVITY


@settings(max_examples=25, deadline=None)
@given(st.integers(1, 128), st.lists(st.text("w012 .é\n\0"), max_size=3))
def test_text_sensitivity_holds_for_any_plan_and_texts(max_words, texts):
    words = tuple(f"w{index}" for index in range(128))
    inputs = np.array([*texts, " ".join(words * 3), ""], object)
    kind = TextKind(2, words, max_words)
    assert assert_sensitivity(kind, inputs, np.arange(len(inputs)) % 2) > 0.95 * SENSITIVITY


def test_sensitivity_holds_for_mixed_columns_and_ordinary_samples(case):
    assert_sensitivity(case.kind, case.inputs[np.arange(12)], case.labels[:12])


def test_sum_does_not_depend_on_the_partition(case):
    parts = [flat(case.compute(case.labels == label, perturbation=None)) for label in range(3)]
    np.testing.assert_allclose(sum(parts), flat(case.compute(perturbation=None)), atol=2, rtol=0)


def test_classifier_and_samples_match_the_classes(case):
    generator = case.kind.fit(case.compute())
    np.testing.assert_allclose(generator.class_counts, 200, atol=6)
    assert (generator.predict_proba(case.inputs).argmax(axis=1) == case.labels).mean() > 0.85
    predicted = generator.predict_proba(generator.sample(1500, seed=1)).argmax(axis=1)
    np.testing.assert_allclose(np.bincount(predicted) / 1500, 1 / 3, atol=0.06)
    assert generator.has_classifier and not generator.warnings()


@pytest.mark.parametrize(
    "rows", [[], [0], [0, 1, 3], np.arange(0, 90, 3), [1, 4, *range(0, 90, 3)]]
)
def test_tiny_and_absent_classes_give_a_valid_generator_and_a_warning(case, rows):
    assert_valid(case.kind.fit(case.compute(np.array(rows, int))))
    generator = case.kind.fit(case.compute(np.array(rows, int), perturbation=None), 0)
    assert_valid(generator)
    assert "absent_classes" in codes(generator.warnings())


@pytest.mark.parametrize("stddev", [0, 1e4, 1e300])
@pytest.mark.parametrize("scale", [-1, 1, 1e5, 1e300])
def test_any_finite_total_gives_a_valid_generator(case, scale, stddev):
    rng = np.random.default_rng(0)
    for center in (0, 3):
        total = {n: scale * rng.normal(center, 1, shape) for n, shape in case.kind.shapes.items()}
        assert_valid(case.kind.fit(total, stddev))


def test_drowned_signal_is_detected(case):
    rng = np.random.default_rng(0)
    for multiplier, is_weak in [(1, False), (300, True)]:
        stddev = multiplier * SENSITIVITY
        total = {n: rng.normal(a, stddev) for n, a in case.compute(perturbation=None).items()}
        assert ("weak_signal" in codes(case.kind.fit(total, stddev).warnings())) == is_weak


def test_malformed_total_is_rejected(case):
    total = case.compute()
    name = next(iter(total))
    for bad in ({}, total | {name: total[name][1:]}, total | {name: total[name] * np.nan}):
        with raises(ArgumentError, key=name):
            case.kind.fit(bad)


def test_loaded_generator_gives_the_same_transfer_set(case):
    generator = case.kind.fit(case.compute())
    loaded = load_generator(generator.to_bytes())
    assert loaded.kind == case.kind
    assert repr(list(loaded.sample(30, 7))) == repr(list(generator.sample(30, 7)))
    assert loaded.transfer_id(30, 7) == generator.transfer_id(30, 7)
    assert len({loaded.transfer_id(*plan) for plan in [(30, 7), (30, 8), (31, 7)]}) == 3
    with raises(ArgumentError, key="num_samples"):
        loaded.sample(10**9, 0)


def test_rounding_differences_change_few_samples(case):
    generator = case.kind.fit(case.compute())
    before = generator.sample(500, 0)
    rng = np.random.default_rng(0)
    for name, array in generator.parameters.items():
        generator.parameters[name] = array * rng.normal(1, 1e-6, array.shape)
    after = generator.sample(500, 0)
    if isinstance(before, np.ndarray):
        np.testing.assert_allclose(before, after, atol=1e-3)
    elif isinstance(before, TableRows):
        is_close = np.isclose(before.numbers, after.numbers, atol=0.01, rtol=1e-3, equal_nan=True)
        assert (~is_close).sum() + (before.categories != after.categories).sum() <= 3
    else:
        assert sum(repr(a) != repr(b) for a, b in zip(before, after, strict=True)) <= 3


def test_malformed_and_huge_generators_are_refused(case):
    data = case.kind.fit(case.compute()).to_bytes()
    header, _, body = data.partition(b"\n")
    name, fields = json.loads(header)
    headers = [["pickle", fields], [name, []], [name, fields | {"extra": 1}], 5, [[], {}]]
    for key in fields:
        values = (None, -1, 10**30, 1.5, "x", [[]], {"fields": 3})
        headers += [[name, fields | {key: value}] for value in values]
    bodies = [body[:-1], body[:-4], body + body[:4]]
    bodies += [np.float32(value).tobytes() + body[4:] for value in (np.nan, -1, 1e30)]
    for bad in [
        b"",
        b"\xff\n",
        b"[" * 10**5 + b"\n",
        data.ljust(MAX_GENERATOR_BYTES + 1),
        *(json.dumps(value).encode() + b"\n" + body for value in headers),
        *(header + b"\n" + value for value in bodies),
    ]:
        with raises(ReleaseError, code="invalid_generator"):
            load_generator(bad)


def test_oversized_plan_is_refused():
    with raises(ArgumentError, code="generator_too_large"):
        replace(EmbeddingKind(2, 16_000), num_classes=10_000)
