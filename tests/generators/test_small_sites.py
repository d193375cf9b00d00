"""The generator depends on the rows, not on how many sites hold them."""

import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.generators import EmbeddingKind, TableKind, TextKind
from tests.generators.attacks import Dataset
from tests.generators.conftest import bounded
from tests.generators.over_sites import fit_over_sites

SIGNS = np.array([1, 1, 1, -1, 1, -1])  # of the effects of four conditions and two measurements
FIELDS = [bounded(f"x{index}", "integer", 0, 1) for index in range(4)]
FIELDS += [bounded(f"x{index}", "number", -5, 5) for index in (4, 5)]
KIND = TableKind(2, DataSchema.from_dict({"fields": FIELDS}))


def patients(size, rng):
    """Return values of shape (size, 6), and outcomes of which about 8% are events."""
    values = np.hstack([rng.random((size, 4)) < [0.1, 0.15, 0.3, 0.4], rng.normal(size=(size, 2))])
    logits = values @ (SIGNS * [1, 1, 1, 1, 0.6, 0.6]) - 3.2
    return values, (rng.logistic(size=size) < logits).astype(int)


def fit(values, labels, parts, seed=0):
    data = Dataset(KIND, TableRows.from_python(values, "rows"), labels)
    return fit_over_sites(data, parts, seed)


def risks(generator, values):
    return generator.predict_proba(TableRows.from_python(values, "rows"))[:, 1]


def effects(generator):
    """Return the log odds ratio of a value of 1 against 0 in each column, shape (6,)."""
    probs = risks(generator, np.vstack([np.zeros(6), np.eye(6)]))
    logits = np.log(probs / (1 - probs))
    return logits[1:] - logits[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_same_rows_over_more_sites_keep_every_sign_the_auroc_and_the_rate(seed):
    rng = np.random.default_rng(seed)
    values, labels = patients(4000, rng)
    test_values, test_labels = patients(10_000, rng)
    aurocs = {}
    for count in (1, 4, 16, 64):
        generator = fit(values, labels, np.array_split(np.arange(4000), count), seed)
        np.testing.assert_array_equal(np.sign(effects(generator)), SIGNS)
        predicted = risks(generator, test_values)
        aurocs[count] = roc_auc_score(test_labels, predicted)
        assert predicted.mean() / labels.mean() == pytest.approx(1, abs=0.15)
    assert min(aurocs[4], aurocs[16]) > aurocs[1] - 0.02


@pytest.mark.slow
def test_sites_with_one_event_do_not_make_their_case_mix_look_protective():
    rng = np.random.default_rng(0)
    values = np.hstack([rng.random((5000, 4)) < 0.3, rng.normal(size=(5000, 2))])
    values[:2500, 4] += 2  # Only the small sites have older patients, and age has no effect.
    labels = (np.arange(5000) % 50 == 0).astype(int)
    parts = [*np.split(np.arange(2500), 50), np.arange(2500, 5000)]
    age_effects = [effects(fit(values, labels, parts, seed))[4] for seed in range(5)]
    assert abs(np.mean(age_effects)) < 0.1  # Leaving these events out would give about -0.5.


@pytest.mark.parametrize("site_labels", [[0] * 200, [1], [0, 1], [0, 0, 1, 1, 0], [1] * 8])
def test_site_with_a_handful_of_rows_or_no_events_moves_no_effect(site_labels):
    rng = np.random.default_rng(0)
    values, labels = patients(3000, rng)
    before = effects(fit(values, labels, [np.arange(3000)]))
    extra = [rng.choice(np.flatnonzero(labels == label)) for label in site_labels]
    generator = fit(values, labels, [np.arange(3000), np.array(extra)])
    np.testing.assert_allclose(effects(generator), before, atol=0.2)
    expected = labels.sum() + sum(site_labels)
    assert generator.class_counts[1] == pytest.approx(expected, abs=7)


def test_tiny_sites_count_fully_toward_the_event_rate():
    values, _ = patients(2000, np.random.default_rng(0))
    labels = (np.arange(2000) >= 1800).astype(int)
    generator = fit(values, labels, [np.arange(1800), *np.split(np.arange(1800, 2000), 20)])
    assert generator.class_counts[1] == pytest.approx(200, abs=25)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["embeddings", "text"])
def test_class_with_three_people_per_site_is_learned(name):
    rng = np.random.default_rng(0)
    labels = (np.arange(16 * 60) % 20 == 0).astype(int)
    shifted = rng.normal(size=(len(labels), 40)) + 1.5 * np.outer(labels, np.arange(40) < 10)
    kind, inputs = EmbeddingKind(2, 40, 40), shifted
    if name == "text":
        kind = TextKind(2, tuple(f"w{index}" for index in range(40)))
        inputs = np.array([" ".join(f"w{i}" for i in np.flatnonzero(row > 1)) for row in shifted])
    aurocs = []
    for seed in range(5):
        generator = fit_over_sites(
            Dataset(kind, inputs, labels), np.split(np.arange(960), 16), seed
        )
        assert generator.class_counts[1] == pytest.approx(48, abs=20)
        aurocs.append(roc_auc_score(labels, generator.predict_proba(inputs)[:, 1]))
    # Words keep only whether a value exceeds 1. Their AUROC is .946 ± .011, depending on the noise.
    assert np.mean(aurocs) > (0.93 if name == "text" else 0.95)


def test_queries_of_many_small_sites_keep_the_classes_means_and_widths():
    """No cell of a histogram stands out from this noise, but the sums and second moments do."""
    rng = np.random.default_rng(0)
    labels = np.arange(600) % 6
    centers = rng.uniform(-3, 3, (6, 8))
    values = centers[labels] + rng.normal(0, 0.8, (600, 8))
    fields = [bounded(f"x{index}", "number", -5, 5) for index in range(8)]
    kind = TableKind(6, DataSchema.from_dict({"fields": fields}))
    data = Dataset(kind, TableRows.from_python(values, "rows"), labels)
    generator = fit_over_sites(data, np.array_split(np.arange(600), 20), seed=0)
    drawn = generator._sample(labels, rng).numbers.reshape(100, 6, 8)
    assert np.abs(drawn.mean(axis=0) - centers).mean() < 0.4
    assert drawn.std(axis=0).mean() < 1.6  # An even spread has 2.9.
