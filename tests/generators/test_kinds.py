"""Each generator against the distribution that it was fitted to, and against scikit-learn."""

import numpy as np
import pytest
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss, roc_auc_score
from sklearn.naive_bayes import MultinomialNB

from fedkd.data.schema import DataSchema, apply_schema
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError
from fedkd.generators import (
    SENSITIVITY,
    EmbeddingKind,
    Perturbation,
    TableKind,
    WordSketch,
    schema_generator,
)
from tests.errors import raises
from tests.generators.conftest import SCHEMA, bounded, make_case


def fit(case):
    return case.kind.fit(case.compute())


def violations(rows):
    cells = dict(zip(rows.numeric, rows.numbers.T, strict=True))
    cells |= zip(rows.categorical, rows.categories.T, strict=True)
    return [finding for finding in apply_schema(SCHEMA, cells)[1] if finding.is_violation]


def test_rows_satisfy_the_schema_and_keep_marginals_and_correlations():
    case = make_case("table", 3000)
    rows = fit(case).sample(6000, seed=0)
    assert rows.schema == case.inputs.schema and not violations(rows)
    real, fake = case.inputs.to_python(), rows.to_python()
    for name in ("age", "dose", "income", "visit"):
        quantiles = [frame[name].quantile([0.1, 0.5, 0.9]) for frame in (real, fake)]
        np.testing.assert_allclose(*quantiles, rtol=0, atol=0.15 * real[name].std())
    assert fake.dose.isna().mean() == pytest.approx(0.1, abs=0.02)
    assert (fake.note == "pain").mean() == pytest.approx(1 / 3, abs=0.03)
    assert fake.age.corr(fake.dose) == pytest.approx(real.age.corr(real.dose), abs=0.1)
    # The wards depend on age in another order than the declared one.
    ages = [frame.groupby("ward").age.mean() for frame in (real, fake)]
    np.testing.assert_allclose(*ages, atol=2.5)


def test_table_generator_has_the_pooled_distributions():
    case = make_case("table")
    exact = case.kind.fit(case.compute(perturbation=None), 0)
    frame = case.inputs.to_python()
    columns = {
        cells.column.name: (cells, exact.parameters["probs"][:, span])
        for cells, span in zip(exact.kind.columns, exact.kind.spans, strict=True)
    }
    _, probs = columns["dose"]
    missing_rate = np.average(probs[:, -1], weights=exact.class_counts)
    assert missing_rate == pytest.approx(frame.dose.isna().mean(), abs=1e-3)
    wards, probs = columns["ward"]
    expected = frame.ward[case.labels == 1].value_counts(normalize=True)[list(wards.levels)]
    np.testing.assert_allclose(probs[1, :-1], expected, rtol=1e-5)


def test_schema_alone_gives_valid_rows_that_cover_the_ranges():
    generator = schema_generator(SCHEMA, 3)
    rows = generator.sample(2000, seed=0)
    frame = rows.to_python()
    assert not violations(rows) and not generator.has_classifier
    assert frame.dose.min() < -5.9 and frame.dose.max() > 7.9 and frame.income.median() < 2000
    assert set(frame.ward) == {"a", "b", "c"}


@pytest.mark.parametrize("field", [{"type": "number"}, {"type": "string"}, {"freeText": True}])
def test_column_without_a_declared_domain_is_refused(field):
    with raises(DataError, code="undeclared_domain", value="x"):
        TableKind.plan(DataSchema.from_dict({"fields": [{"name": "x", **field}]}), 2, 100)


@pytest.mark.parametrize("noise_multiplier", [0, 3.73])
def test_table_classifier_is_close_to_pooled_logistic_regression(noise_multiplier):
    rng = np.random.default_rng(0)
    values = rng.normal(size=(12_000, 5)) + rng.normal(size=(12_000, 1))
    labels = (values @ [1, -1, 0.5, 0, 0] - 2.5 > rng.logistic(size=12_000)).astype(int)
    schema = DataSchema.from_dict({"fields": [bounded(f"x{i}", "number", -4, 4) for i in range(5)]})
    kind = TableKind.plan(schema, 2, len(labels), noise_multiplier)
    rows = TableRows.from_python(values, "rows")
    stddev = noise_multiplier * SENSITIVITY
    total = {n: rng.normal(a, stddev) for n, a in kind.compute(rows, labels, None).items()}
    probs = kind.fit(total, stddev).predict_proba(rows)[:, 1]
    pooled = LogisticRegression().fit(values, labels).predict_proba(values)[:, 1]
    assert roc_auc_score(labels, probs) > roc_auc_score(labels, pooled) - 0.01
    assert log_loss(labels, probs) < log_loss(labels, pooled) + 0.02


@pytest.mark.slow
def test_noise_does_not_hide_the_risk_of_a_rare_class():
    rng = np.random.default_rng(0)
    values = rng.normal(size=(5_000, 25))
    labels = (values[:, :3].sum(axis=1) / 2 - 2.7 > rng.logistic(size=5_000)).astype(int)
    fields = [bounded(f"x{i}", "number", -4, 4) for i in range(25)]
    kind = TableKind.plan(DataSchema.from_dict({"fields": fields}), 2, 800, noise_multiplier=4.5)
    rows = TableRows.from_python(values, "rows")
    exact = kind.compute(rows[:800], labels[:800], None)
    stddev = 4.5 * SENSITIVITY
    risks = []
    for _ in range(10):
        generator = kind.fit({n: rng.normal(a, stddev) for n, a in exact.items()}, stddev)
        risks.append(generator.predict_proba(rows[800:])[:, 1])
    # The statistics are almost pure noise. Without shrinkage, this ratio is 0.1.
    assert 0.5 < np.mean(risks) / labels[:800].mean() < 1.5
    assert np.mean([roc_auc_score(labels[800:], risk) for risk in risks]) > 0.51


@pytest.mark.slow
def test_wide_table_has_bounded_messages():
    fields = [bounded(f"x{index}", "integer", 0, 1) for index in range(600)]
    kind = TableKind.plan(DataSchema.from_dict({"fields": fields}), 2, 200)
    labels = np.arange(200) % 2
    values = np.random.default_rng(0).integers(2, size=(200, 600))
    values[:, -20:] = labels[:, None]  # beyond the columns with second moments
    rows = TableRows.from_python(values, "rows")
    total = kind.compute(rows, labels, Perturbation(b"key"))
    assert sum(array.size for array in total.values()) < 150_000
    assert (kind.fit(total).predict_proba(rows).argmax(axis=1) == labels).all()


def test_plans_drop_second_moments_that_noise_would_drown():
    for size, expected in [(300, False), (10**6, True)]:
        for kind in (
            TableKind.plan(SCHEMA, 2, size, 3.73),
            EmbeddingKind.plan(384, 77, size, 3.73),
        ):
            assert ("moments" in kind.shapes) == expected
            assert ("30%" in kind.explain_budget()) == expected


def test_embeddings_keep_their_norm_and_covariance_and_classify_like_lda():
    case = make_case("embeddings", 3000)
    generator = fit(case)
    norms = np.linalg.norm(case.inputs, axis=1, keepdims=True)
    samples = generator.sample(5000, seed=0)
    np.testing.assert_allclose(np.linalg.norm(samples, axis=1), np.median(norms), rtol=0.03)
    directions = case.inputs / norms
    np.testing.assert_allclose(np.corrcoef(samples.T), np.corrcoef(directions.T), atol=0.1)
    expected = LinearDiscriminantAnalysis().fit(directions, case.labels).predict(directions)
    assert (generator.predict_proba(case.inputs).argmax(axis=1) == expected).mean() > 0.99


def test_text_classifier_is_naive_bayes():
    case = make_case("text")
    counts = CountVectorizer(binary=True).fit_transform(case.inputs)
    expected = MultinomialNB(alpha=0.2).fit(counts, case.labels).predict(counts)
    exact = case.kind.fit(case.compute(perturbation=None), 0)
    assert (exact.predict_proba(case.inputs).argmax(axis=1) == expected).all()


def test_sketch_recovers_the_union_at_full_capacity_and_reports_overflow():
    sketch = WordSketch(max_words=300, capacity=900)
    lists = [["shared", *(f"é{client}_{index}" for index in range(299))] for client in range(6)]
    words, is_complete = sketch.decode(sum(map(sketch.encode, lists[:3])))
    assert is_complete and words.keys() == {word for own in lists[:3] for word in own}
    assert next(iter(words.items())) == ("shared", 3)
    words, is_complete = sketch.decode(sum(map(sketch.encode, lists)))
    assert not is_complete and words.keys() < {word for own in lists for word in own}


@pytest.mark.parametrize("num_clients", [1, 300, 4096, 100_001])
def test_sketch_is_decoded_from_a_sum_that_overflows(num_clients):
    sketch = WordSketch(max_words=300, capacity=300)
    words = ["足" * 6 + "é", *(f"word{index}" for index in range(250))]
    total = num_clients * sketch.encode(words) + sketch.encode(["rare"]) + sketch.encode([])
    expected = dict.fromkeys(words, num_clients) | {"rare": 1}
    assert sketch.decode(total.astype(np.int32).astype(np.float64)) == (expected, True)
