"""Selection of the server's labeled data."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.samples import concat_datasets
from fedkd.data.server_config import ServerConfig
from fedkd.data.split.corpus import Corpus, load_corpus
from fedkd.data.split.server_data import (
    ServerDataset,
    ServerSplit,
    find_server_only_classes,
    split_server_data,
)
from fedkd.errors import DataError
from tests.data.labeled_texts import labeled_texts, make_dataset, normalized, split_transfer
from tests.errors import raises

NAMES = ("x", "y", "z")


def split_server(
    train, test, *, labels=NAMES, transfer=3, keep=None, seed=0, **server: object
) -> ServerSplit:
    """Split off the transfer set and then the server's data."""
    corpus = Corpus(
        labels, {"train": make_dataset(train), "test": make_dataset(test)}, None, None, ()
    )
    choice = split_transfer(make_dataset(train), make_dataset(test), seed, max_samples=transfer)
    table = ServerConfig(**server)  # type: ignore[arg-type]
    return split_server_data(
        corpus, choice, DataConfig(source="given"), LabelsConfig(keep=keep), table, seed=seed
    )


@pytest.mark.slow
@given(labeled_texts, labeled_texts, st.integers(1, 10), st.randoms(use_true_random=False))
def test_server_data_is_disjoint_from_test_transfer_and_private_data(
    train, test, size, random
) -> None:
    try:
        split = split_server(train, test, labels=("x",), max_samples=size)
    except DataError:
        return
    dataset = concat_datasets([split.dataset.validation, split.dataset.train])
    transfer = split_transfer(make_dataset(train), make_dataset(test), max_samples=3).transfer
    assert not normalized(dataset) & (
        normalized(make_dataset(test)) | normalized(transfer) | normalized(split.private)
    )
    assert len(normalized(dataset)) == len(dataset) <= size
    again = split_server(random.sample(train, len(train)), test, labels=("x",), max_samples=size)
    assert again.dataset.train.text == split.dataset.train.text


def test_server_samples_found_in_other_splits_are_dropped_with_warnings(write) -> None:
    train = [(f"row {n}", n % 3) for n in range(40)]
    client_rows = [(text, NAMES[label]) for text, label in train]
    file = write(
        "own.csv", [*client_rows[:30], ("Tested", "x"), *((f"new {n}", "z") for n in range(9))]
    )
    split = split_server(train, [("tested", 0)], source=str(file))
    dataset = concat_datasets([split.dataset.validation, split.dataset.train])
    transfer = normalized(
        split_transfer(make_dataset(train), make_dataset([("tested", 0)]), max_samples=3).transfer
    )
    assert not normalized(dataset) & ({"tested"} | transfer)
    assert len(dataset) + len(split.private) == 40 - 3 + 9
    shared = len(transfer & {text for text, _ in train[:30]})
    assert shared
    assert [(w.code, w.details["count"]) for w in split.warnings[-3:]] == [
        ("server_data_overlap", 1),
        ("server_data_overlap", shared),
        ("private_server_overlap", 30 - shared),
    ]


def test_server_holds_out_validation_set_and_rejects_unknown_domain() -> None:
    train = [(f"row {n}", n % 3) for n in range(43)]
    split = split_server(train, [("t", 0)], max_samples=20)
    assert (len(split.dataset.validation), len(split.dataset.train)) == (5, 15)
    with raises(DataError, key="server.domain", value="books"):
        split_server(train, [("t", 0)], domain="books")


@pytest.mark.parametrize(("key", "value"), [("max_samples", 2), ("from", "test"), ("from", "dev")])
def test_rejects_invalid_server_data_settings(key, value) -> None:
    server = {key: value}
    with raises(DataError, key=f"server.{key}", value=value):
        split_server([(f"row {n}", n % 3) for n in range(20)], [("t", 0)], **server)


def test_server_classes_must_occur_in_dataset_or_be_excluded(write) -> None:
    file = write("own.csv", [(f"new {n}", "xyw"[n % 3]) for n in range(12)])
    train = [(f"row {n}", n % 3) for n in range(20)]
    with raises(DataError, key="server.source", value=str(file)):
        split_server(train, [("t", 0)], source=str(file))
    split = split_server(train, [("t", 0)], source=str(file), keep=NAMES)
    details = {warning.code: warning.details for warning in split.warnings}
    assert details["excluded_classes"] == {"count": 4}
    assert details["server_missing_classes"] == {"classes": ["z"]}


@pytest.mark.parametrize(("own", "expected"), [("xw", "wxyz"), ("ww", "wxyz"), ("vw", "xyz")])
def test_server_source_adds_classes_unless_all_are_spelled_differently(
    write, own, expected
) -> None:
    sites = write("sites.csv", [(f"row {n}", NAMES[n % 3]) for n in range(30)])
    file = write("own.csv", [(f"new {n}", own[n % 2]) for n in range(12)])
    server = ServerConfig(source=str(file))
    corpus = load_corpus(DataConfig(source=str(sites)), LabelsConfig(), 0, server)
    assert corpus.class_names == tuple(expected)


def test_warns_about_server_only_classes() -> None:
    dataset = ServerDataset(make_dataset([("a", 0)]), make_dataset([("b", 2)]))
    (warning,) = find_server_only_classes(dataset, [make_dataset([("c", 0), ("d", 1)])], NAMES)
    assert (warning.code, warning.details["classes"]) == ("server_only_classes", ["z"])
    assert not find_server_only_classes(
        dataset, [make_dataset([("c", 0)]), make_dataset([("d", 2)])], NAMES
    )


def test_server_dataset_round_trips_through_disk(tmp_path) -> None:
    dataset = ServerDataset(make_dataset([("a", 0), ("b", 2)]), make_dataset([]))
    dataset.write(tmp_path)
    again = ServerDataset.read(tmp_path)
    assert again.train.text == dataset.train.text
    assert np.array_equal(again.train.label, dataset.train.label)
    assert not len(again.validation)
