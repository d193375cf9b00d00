from collections import Counter
from pathlib import Path

import pytest

from fedkd.data.clients_config import ClientsConfig
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.split.federated_data import FederatedData, split_federation
from fedkd.text import normalize_text
from tests.errors import codes

MOODS = {
    "source": "generated:moods",
    "domain_column": "domain",
    "transfer": {"from": "train", "max_samples": 1000},
}


def split(data: dict, clients: dict, labels: dict | None = None, seed: int = 0) -> FederatedData:
    return split_federation(
        DataConfig(**data), LabelsConfig(**labels or {}), ClientsConfig(**clients), seed
    )


def texts(federation: FederatedData, part: str) -> list[str]:
    return [text for client in federation.clients for text in getattr(client, part).text]


def assert_invariants(federation: FederatedData) -> None:
    train, test = ({normalize_text(t) for t in texts(federation, p)} for p in ("train", "test"))
    transfer = {normalize_text(text) for text in federation.transfer.text}
    assert not transfer & train and not transfer & test
    assert len(transfer) == len(federation.transfer)
    for client in federation.clients:
        for rows in (client.train, client.test):
            assert len(rows.text) == len(rows.label) == len(rows.domain)


@pytest.mark.parametrize("by", ["iid", "dirichlet", "shards", "quantity", "domain"])
def test_federation_splits_are_disjoint_for_every_partitioner(by: str) -> None:
    kind = {"by": by} | ({"alpha": 0.5} if by == "dirichlet" else {})
    federation = split(MOODS, {"count": 4, "partition": kind})
    assert_invariants(federation)
    assert not [t for t, n in Counter(texts(federation, "train")).items() if n > 1]
    assert len(federation.transfer) == 1000 and federation.coordinates is not None
    assert set(federation.coordinates) == set(federation.class_names)
    assert len(texts(federation, "test")) == 1000


def test_client_data_is_invariant_to_order_of_client_names() -> None:
    names = ["work", "food", "music"]
    original, reordered = (
        split(MOODS, {"count": 3, "names": order, "partition": {"by": "domain"}})
        for order in (names, names[::-1])
    )
    assert [client.name for client in original.clients] == names
    assert original.transfer.text == reordered.transfer.text
    for one, other in zip(original.clients, reversed(reordered.clients), strict=True):
        assert (one.name, one.train.text, one.test.text) == (
            other.name,
            other.train.text,
            other.test.text,
        )
    assert "unassigned_samples" in codes(original.warnings)


def test_different_seeds_give_different_splits() -> None:
    one, other = (split(MOODS, {"count": 3}, seed=seed) for seed in (0, 1))
    assert one.transfer.text != other.transfer.text
    assert one.clients[0].train.text != other.clients[0].train.text


def test_federation_is_cached_until_source_file_changes(write) -> None:
    rows = [(f"row {n}", "ab"[n % 2]) for n in range(40)]
    data = {"source": str(write("a.csv", rows)), "transfer": {"from": "train", "max_samples": 5}}
    first = split(data, {"count": 2})
    assert split(data, {"count": 2}) is first
    write("a.csv", [*rows, ("a new row", "a")])
    second = split(data, {"count": 2})
    all_texts = [*texts(second, "train"), *texts(second, "test"), *second.transfer.text]
    assert sorted(all_texts) == sorted([*(text for text, _ in rows), "a new row"])


def test_warns_about_degenerate_clients_and_train_test_overlap(write) -> None:
    train = [(f"good {n}", "good", "shop") for n in range(9)] + [("bad", "bad", "club")]
    test = [("Good 1", "good", "shop"), ("so so", "bad", "bar")]
    header = ("text", "label", "domain")
    source = str(write("a/train.csv", train, header).parent)
    write("a/test.csv", test, header)
    pool = str(write("pool.csv", [("public", "")]))
    data = {"source": source, "domain_column": "domain", "transfer": {"source": pool}}
    federation = split(data, {"count": 2, "partition": {"by": "domain"}})
    details = {warning.code: warning.details for warning in federation.warnings}
    assert details["train_test_overlap"] == {"count": 1}
    assert details["unassigned_samples"] == {"split": "test", "count": 1}
    assert details["single_class_clients"] == {"clients": ["club", "shop"]}
    assert details["small_clients"] == {"clients": ["club"]}
    assert details["clients_without_test"] == {"clients": ["club"]}


@pytest.mark.slow
def test_federation_splits_are_disjoint_on_real_datasets(real_data: Path) -> None:
    domains = {"by": "domain"}
    stars = split(
        {
            "source": "amazon_stars",
            "domain_column": "domain",
            "transfer": {"from": "train", "max_samples": 1600},
        },
        {"count": 4, "partition": domains},
    )
    sst = split(
        {"source": "sst5", "transfer": {"from": "train", "max_samples": 2000}},
        {"count": 5, "partition": {"by": "dirichlet", "alpha": 0.5}},
    )
    dialogues = split(
        {
            "source": ["meld", "dailydialog"],
            "domain_column": "source",
            "transfer": {"from": "train", "max_samples": 2000},
        },
        {"count": 2, "partition": domains},
        {"rename": {"joy": "happiness"}},
    )
    for federation in (stars, sst, dialogues):
        assert_invariants(federation)
    assert stars.values == (1.0, 2.0, 4.0, 5.0)
    assert dialogues.class_names[3] == "happiness" and dialogues.coordinates is not None
    assert dialogues.coordinates["happiness"] == (0.9, 0.2)
    assert [client.name for client in dialogues.clients] == ["dailydialog", "meld"]
