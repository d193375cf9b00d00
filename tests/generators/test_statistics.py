"""The generators' statistics as releases: plans from an untrusted server, and people as units."""

import numpy as np
import pytest

from fedkd.data.samples import Samples
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import check_statistics
from fedkd.federation.releases import STATISTICS, generators
from fedkd.federation.releases.statistic import PrivateData, Query
from fedkd.generators import SENSITIVITY, WordSketch
from tests.errors import raises
from tests.generators.conftest import SCHEMA

NAMES = {
    "table": "table_statistics",
    "embeddings": "embedding_statistics",
    "text": "text_statistics",
}
SKETCH = WordSketch(50, 100)
WORDS = generators.Words()
WORDS_QUERY = Query(2, (), WORDS.parameters(SKETCH))


def declare(kind, **changes):
    statistic = STATISTICS.find(NAMES[kind.name])()
    return statistic, Query(3, (), {**statistic.parameters(kind), **changes}, SCHEMA)


def test_client_rebuilds_the_kind_and_adds_noise_by_default(case, monkeypatch):
    monkeypatch.setattr(generators, "frozen_features", lambda *_: case.inputs[:12])
    statistic, query = declare(case.kind, perturbation=0)
    assert statistic.generator_kind(query) == case.kind
    assert statistic.sent_sensitivity(query) == SENSITIVITY  # Half a million samples fit in int32.
    few = (Samples.of(case.inputs[np.arange(12)], case.labels[:12]), None)
    exact = statistic.compute(PrivateData(*few, perturbation=None), query)
    noisy = statistic.compute(PrivateData(*few), query)
    assert all((noisy[name] != exact[name]).any() for name in exact if exact[name].size > 1)


@pytest.mark.parametrize("value", [-1, 10**9, 2.0, "a  a", float("nan")])
def test_invalid_plan_is_refused(case, value):
    for name in declare(case.kind)[0].parameter_names:
        statistic, query = declare(case.kind, **{name: value})
        with raises(PolicyError, code="invalid_plan"):
            statistic.shapes(query)


def test_vocabulary_has_only_words_of_three_people():
    texts = ["Rare common", "rare, common", "rare", "common"]
    data = PrivateData(Samples.of(texts, np.zeros(4, int), ["ann", "bob", "bob", "cy"]), None)
    arrays = WORDS.compute(data, WORDS_QUERY)
    WORDS.check(arrays, WORDS_QUERY, 4)
    assert SKETCH.decode(arrays["sketch"]) == ({"common": 1}, True)


def test_sketch_that_would_garble_the_sum_is_rejected():
    valid = SKETCH.encode(["a", "b"])
    too_many = valid + SKETCH.encode(map(str, range(50)))
    for table in (valid + 1, -valid, 2 * valid, valid * 2**50, too_many):
        with raises(ReleaseError, key="sketch"):
            WORDS.check({"sketch": table}, WORDS_QUERY, 100)


def test_vocabulary_is_refused_under_dp():
    policy = PrivacyPolicy(statistics=[{"name": "words"}], mechanism={"name": "gaussian"})
    with raises(PolicyError, key="privacy.mechanism", value="gaussian"):
        check_statistics(policy, deployed=False)


def test_only_the_plan_without_noise_is_released_exactly(case):
    statistic, query = declare(case.kind)
    statistic.check_exact(query)
    others = {"num_bins": 47, "moments": 1, "moment_dim": 11, "max_words": 127}
    for name in others.keys() & set(statistic.parameter_names):
        with raises(PolicyError, key=name, code="unplanned_query"):
            statistic.check_exact(declare(case.kind, **{name: others[name]})[1])


def test_unmasked_lists_are_decoded_one_by_one_in_tables_for_one_client():
    shared = WordSketch.plan(num_samples=10_000, num_clients=50)
    own = shared.for_one_client()
    assert own.max_words == shared.max_words and 40 * own.shape[0] < shared.shape[0]
    lists = [["both", *(f"{side}{index}" for index in range(600))] for side in "ab"]
    assert own.decode_all(map(own.encode, lists)) == shared.decode(sum(map(shared.encode, lists)))
