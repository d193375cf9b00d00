"""Clipping leaves honest clients alone, whatever their sizes and classes, and bounds a liar."""

import numpy as np
import pytest

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.federation.releases.class_sums import ClassSums, projection_parameters
from fedkd.federation.releases.statistic import Query
from fedkd.generators import SENSITIVITY, EmbeddingKind, Perturbation, TableKind, TextKind
from fedkd.generators.class_votes import class_weights
from fedkd.generators.clipping import clipping_weights
from tests.generators.conftest import bounded, make_case

STDDEV = 3.73 * SENSITIVITY
IID = np.split(np.arange(600), 5)
SKEWED = [np.arange(0, 600, 3), np.arange(1, 600, 3), *np.split(np.arange(2, 600, 3), [3, 20, 80])]
TINY = [np.arange(500), *np.split(np.arange(500, 540), [1, 3, 6, 16])]


def messages(case, parts, stddev=0.0):
    rng = np.random.default_rng(0)
    exact = [case.compute(rows, **({"perturbation": None} if stddev else {})) for rows in parts]
    return [{name: rng.normal(array, stddev) for name, array in arrays.items()} for arrays in exact]


@pytest.mark.parametrize("stddev", [0, SENSITIVITY])
@pytest.mark.parametrize("parts", [IID, SKEWED, [np.arange(0, 300, 3), *np.split(IID[4], 4)], TINY])
def test_honest_clients_of_any_size_and_skew_keep_their_weight(case, parts, stddev):
    sizes = [len(rows) for rows in parts]
    stddevs = [stddev] * len(parts)
    weights = clipping_weights(case.kind, messages(case, parts, stddev), sizes, stddevs)
    assert (weights == 1).all()


@pytest.mark.parametrize("name", ["table", "embeddings", "text"])
def test_honest_clients_with_a_class_of_identical_samples_keep_their_weight(name):
    rng = np.random.default_rng(0)
    labels = (np.arange(2000) < 300).astype(int)
    values = np.where(labels[:, None], 4.0, rng.uniform(-4, 4, (2000, 30)))
    fields = [bounded(f"x{index}", "number", -4, 4) for index in range(30)]
    kind, inputs = {
        "table": (
            TableKind(2, DataSchema.from_dict({"fields": fields})),
            TableRows.from_python(values, "rows"),
        ),
        "embeddings": (EmbeddingKind(2, 30, 30), values),
        "text": (
            TextKind(2, tuple(f"w{index}" for index in range(30))),
            np.array([" ".join(f"w{i}" for i in np.flatnonzero(row > 3)) for row in values]),
        ),
    }[name]
    parts = [np.arange(300), *np.array_split(np.arange(2000), 3)]
    replies = [kind.compute(inputs[rows], labels[rows], Perturbation(b"key")) for rows in parts]
    assert (clipping_weights(kind, replies, [len(rows) for rows in parts]) == 1).all()


@pytest.mark.parametrize(("name", "column"), [("histograms", 5), *(("sums", i) for i in range(3))])
def test_table_whose_parts_disagree_on_a_class_size_is_scaled_down(name, column):
    case = make_case("table", 6000)
    forged = case.compute()
    forged[name][0, column] += 2 * forged["sums"][0, 0]
    assert clipping_weights(case.kind, [forged], [6000]) < 0.1


@pytest.mark.parametrize(("factor", "limit"), [(-1, 0.5), (10, 0.15)])
def test_negated_or_inflated_statistics_are_scaled_down(case, factor, limit):
    first, *others = messages(case, IID)
    forged = {name: factor * array for name, array in first.items()}
    weights = clipping_weights(case.kind, [forged, *others], [120] * 5)
    assert weights[0] < limit and (weights[1:] == 1).all()


def test_one_class_cannot_get_a_longer_sum_than_its_size_explains(case):
    first, *others = messages(case, IID)
    name = case.kind.class_array
    forged = first[name].copy()
    direction = np.zeros(forged.shape[1])
    direction[1:3] = 1, -1  # It leaves the class size alone.
    forged[0] += 1000 * SENSITIVITY * direction
    weights = clipping_weights(case.kind, [first | {name: forged}, *others], [120] * 5)
    assert np.linalg.norm(weights[0] * forged[0]) < 2 * 40 * case.kind.sample_norms[name]


def test_claiming_more_noise_than_the_median_lowers_the_weight(case):
    stddevs = SENSITIVITY * np.array([5, 1, 1, 1, 1])
    weights = clipping_weights(case.kind, messages(case, IID, SENSITIVITY), [120] * 5, stddevs)
    np.testing.assert_allclose(weights, [0.2, 1, 1, 1, 1])


def noisy_sums(class_sizes, site_shift=0.0):
    """Return the kind, and each client's sums of clustered features with noise for epsilon = 1."""
    rng, kind = np.random.default_rng(0), EmbeddingKind(num_classes=4, dim=128)
    centers, sums = rng.normal(size=(4, 128)), []
    for sizes in class_sizes:
        labels = np.repeat(range(4), sizes)
        means = centers + site_shift * rng.normal(size=(4, 4)) @ centers
        features = means[labels] + 4 * rng.normal(size=(len(labels), 128))
        sums.append(rng.normal(kind.compute(features, labels, None)["sums"], STDDEV))
    return kind, np.array(sums)


EVEN = [[200] * 4] * 9
UNEVEN = [*(1500 * np.eye(4, dtype=int)), [300, 0, 300, 5], [0, 300, 2, 300], [1, 0, 0, 0]]


@pytest.mark.parametrize(("sizes", "site_shift"), [(EVEN, 0), (UNEVEN, 0), (EVEN, 0.3)])
def test_honest_class_means_win_the_vote_despite_label_or_feature_skew(sizes, site_shift):
    kind, sums = noisy_sums(sizes, site_shift)
    assert class_weights(kind, sums, np.full(len(sums), STDDEV)).min() > 0.9


@pytest.mark.parametrize("sizes", [EVEN, UNEVEN])
def test_server_outvotes_a_class_sum_that_has_the_samples_of_another_class(sizes):
    kind, sums = noisy_sums([*sizes, [0, 800, 0, 0]])
    sums[-1] = np.roll(sums[-1], -1, axis=0)
    query = Query(4, (), projection_parameters(np.ones((4, 128)), None))
    replies = [{"sums": own} for own in sums]
    stddevs = [STDDEV] * len(sums)
    assert clipping_weights(kind, [r | {"log_norms": [0]} for r in replies], None, stddevs)[-1] == 1
    *honest, forged = (arrays["sums"] for arrays in ClassSums().trim(query, replies, stddevs))
    assert np.linalg.norm(forged[0]) < 0.25 * np.linalg.norm(sums[-1, 0])
    np.testing.assert_allclose(honest, sums[:-1], rtol=0.1)
