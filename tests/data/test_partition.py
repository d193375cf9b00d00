from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedkd.data.clients_config import ClientsConfig
from fedkd.data.samples import Samples, hash_order, hash_texts, largest_remainder
from fedkd.data.split.partition import ClientPartition, partition, partition_indices
from fedkd.errors import DataError
from tests.errors import raises

DOMAINS = ("books", "dvd", "kitchen")
KINDS = [
    {"by": "iid"},
    {"by": "quantity"},
    {"by": "shards"},
    {"by": "dirichlet", "alpha": 0.3},
    {"by": "domain"},
]


def make_dataset(count: int, seed: int, prefix: str = "row") -> Samples:
    rng = np.random.default_rng(seed)
    return Samples.of(
        tuple(f"{prefix} {n}" for n in range(count)),
        rng.integers(0, 3, size=count),
        domain=tuple(DOMAINS[int(n)] for n in rng.choice(3, size=count, p=[0.5, 0.3, 0.2])),
    )


def make_partitions(
    private: Samples, test: Samples, kind: dict[str, Any], count: int, **more: Any
) -> list[ClientPartition]:
    clients = ClientsConfig(count=count, partition=kind, **more)  # type: ignore[arg-type]
    return list(partition(private, test, clients, 0))


def texts(given: Samples, index: np.ndarray) -> set[str]:
    return set(given.select(index).text)


@settings(deadline=None, max_examples=40)
@given(st.sampled_from(KINDS), st.integers(1, 7), st.integers(1, 120), st.integers(0, 9))
def test_partitions_are_disjoint_and_uniquely_named(kind, count, size, seed) -> None:
    private, test = make_dataset(size, seed), make_dataset(30, seed + 1, "test")
    try:
        partitions = make_partitions(private, test, kind, count)
    except DataError as error:
        assert size < 60, str(error)
        return
    assert len({part.name for part in partitions}) == len(partitions) == count
    train = np.concatenate([part.train for part in partitions])
    tested = np.concatenate([part.test for part in partitions])
    assert all(len(part.train) for part in partitions)
    assert len(np.unique(train)) == len(train)
    assert len(np.unique(tested)) == len(tested)
    spare = 0 if kind["by"] != "shards" else 2 * count - 1
    assert size - spare <= len(train) <= size
    if kind["by"] != "domain":
        assert len(tested) == len(test)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind["by"])
def test_partitions_are_invariant_to_sample_order(kind: dict[str, Any]) -> None:
    private, test = make_dataset(200, 0), make_dataset(60, 1, "test")
    mixed = private.select(np.random.default_rng(5).permutation(200))
    original, reordered = (
        make_partitions(private, test, kind, 5),
        make_partitions(mixed, test, kind, 5),
    )
    assert [s.name for s in original] == [s.name for s in reordered]
    for one, other in zip(original, reordered, strict=True):
        assert texts(private, one.train) == texts(mixed, other.train)
        assert texts(test, one.test) == texts(test, other.test)


def test_client_test_class_distribution_matches_training() -> None:
    private, test = make_dataset(3000, 0), make_dataset(900, 1, "test")
    for part in make_partitions(private, test, {"by": "dirichlet", "alpha": 0.5}, 4):
        for label in range(3):
            train_fraction = (private.label[part.train] == label).sum() / (
                private.label == label
            ).sum()
            num_test = (test.label[part.test] == label).sum()
            assert abs(num_test - train_fraction * (test.label == label).sum()) <= 1


@pytest.mark.parametrize("order", [("dvd", "books"), ("books", "dvd")])
def test_domain_partition_is_invariant_to_order_of_names(order: tuple[str, ...]) -> None:
    private, test = make_dataset(100, 0), make_dataset(40, 1, "test")
    partitions = make_partitions(private, test, {"by": "domain"}, 2, names=order)
    assert [part.name for part in partitions] == list(order)
    for part in partitions:
        assert part.train.tolist() == [n for n in range(100) if private.domain[n] == part.name]
        assert part.test.tolist() == [n for n in range(40) if test.domain[n] == part.name]


def test_domains_are_merged_or_split_to_match_client_count() -> None:
    private, test = make_dataset(300, 0), make_dataset(60, 1, "test")
    names = [part.name for part in make_partitions(private, test, {"by": "domain"}, 2)]
    assert names == ["books", "dvd+kitchen"]
    partitions = make_partitions(private, test, {"by": "domain"}, 5)
    assert [s.name for s in partitions] == ["books-0", "books-1", "dvd-0", "dvd-1", "kitchen"]
    books = np.concatenate([part.train for part in partitions[:2]])
    assert {private.domain[n] for n in books} == {"books"}
    assert abs(len(partitions[0].train) - len(partitions[1].train)) <= 1


def test_client_names_are_zero_padded_and_quantity_skew_is_linear() -> None:
    partitions = make_partitions(
        make_dataset(660, 0), make_dataset(10, 1, "test"), {"by": "quantity"}, 11
    )
    assert [s.name for s in partitions][:2] == ["client-00", "client-01"]
    assert [len(part.train) for part in partitions] == [10 * n for n in range(1, 12)]


def test_domain_names_are_sanitized_for_file_systems() -> None:
    private = Samples.of(("a", "b"), np.zeros(2, np.int64), domain=("health/care", ".."))
    names = [part.name for part in make_partitions(private, private, {"by": "domain"}, 2)]
    assert names == ["domain", "health-care"]


@pytest.mark.parametrize(
    "domains",
    [
        ("Books", "books"),
        ("a/b", "a:b"),
        ("a\x85b", "a\u202eb"),
        ("x" * 300, "x" * 300 + "y"),
        ("書" * 90, "書" * 91),
    ],
)
def test_client_names_are_distinct_portable_directory_names(domains) -> None:
    private = Samples.of(("a", "b"), np.zeros(2, np.int64), domain=domains)
    names = [part.name for part in make_partitions(private, private, {"by": "domain"}, 2)]
    assert len({name.lower() for name in names}) == 2
    assert all(len(name.encode()) <= 120 and not set(name) & set("/:\x85\u202e") for name in names)


def test_dirichlet_leaves_no_client_of_a_large_federation_empty() -> None:
    private, test = make_dataset(1000, 0), make_dataset(300, 1, "test")
    clients = make_partitions(private, test, {"by": "dirichlet", "alpha": 0.1}, 200)
    sizes = [len(client.train) for client in clients]
    assert (min(sizes), sum(sizes)) == (1, 1000) and max(sizes) > 20


def test_two_skewed_classes_reach_ten_clients_with_any_seed() -> None:
    private = make_dataset(450, 0)
    private = private.with_columns(label=private.label % 2)
    clients = ClientsConfig(count=10, partition={"by": "dirichlet", "alpha": 0.1})
    for seed in range(20):
        parts = partition_indices(private, clients, seed)
        assert all(map(len, parts)) and sum(map(len, parts)) == len(private)


def test_rejects_infeasible_partitions() -> None:
    private, test = make_dataset(10, 0), make_dataset(5, 1, "test")
    with raises(DataError, key="clients.count", value=11):
        make_partitions(private, test, {"by": "iid"}, 11)
    with raises(DataError, key="clients.partition.by", value="dirichlet"):
        make_partitions(private, test, {"by": "dirichlet", "alpha": 0.01}, 9)
    with raises(DataError, key="clients.partition.by", value="shards"):
        make_partitions(private, test, {"by": "shards", "shards_per_client": 3}, 5)
    with raises(DataError, key="clients.partition.by", value="quantity"):
        make_partitions(private, test, {"by": "quantity"}, 9)
    with raises(DataError, key="clients.names", value="toys"):
        make_partitions(make_dataset(50, 0), test, {"by": "domain"}, 2, names=("toys", "dvd"))
    blank = Samples.of(("a", "b"), np.zeros(2, np.int64), domain=("", "x"))
    with raises(DataError, key="data.domain_column"):
        make_partitions(blank, test, {"by": "domain"}, 2)


@given(st.integers(0, 1000), st.lists(st.integers(0, 50), min_size=1, max_size=9))
def test_largest_remainder_preserves_total_with_error_below_one(total, weights) -> None:
    parts = largest_remainder(total, weights)
    assert sum(parts) == total and min(parts) >= 0
    if sum(weights):
        for part, weight in zip(parts, weights, strict=True):
            assert abs(part - total * weight / sum(weights)) < 1


def test_hash_order_sorts_by_hash_then_label_then_domain() -> None:
    rng = np.random.default_rng(0)
    text = tuple(f"text {n}" for n in rng.integers(0, 60, 200))
    given = Samples.of(
        text, rng.integers(0, 3, 200), domain=tuple(f"d{n}" for n in rng.integers(0, 12, 200))
    )
    keys = hash_texts(text, 4, "partition")
    expected = sorted(range(200), key=lambda i: (keys[i], given.label[i], given.domain[i]))
    assert hash_order(given, 4, "partition").tolist() == expected
    assert not len(hash_order(given.select(np.empty(0, np.int64)), 4, "partition"))
