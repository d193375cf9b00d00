"""The server's labeled rows meet no text that is tested on, transferred or a client's."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedkd.data.corpus import Corpus
from fedkd.data.samples import concat_datasets
from fedkd.data.server_data import (
    ServerDataset,
    ServerSplit,
    find_server_only_classes,
    split_server_data,
)
from fedkd.errors import DataError
from fedkd.scenario.config import DataConfig, LabelsConfig
from fedkd.scenario.server import ServerConfig
from tests.data.test_transfer import choose, forms, rows, some

NAMES = ("x", "y", "z")


def draw(
    train, test, *, labels=NAMES, transfer=3, keep=None, seed=0, **server: object
) -> ServerSplit:
    """Take three transfer rows of the training rows, then the server's."""
    corpus = Corpus(labels, {"train": rows(train), "test": rows(test)}, None, None, ())
    choice = choose(rows(train), rows(test), seed, max_samples=transfer)
    table = ServerConfig(**server)  # type: ignore[arg-type]
    return split_server_data(
        corpus, choice, DataConfig(source="given"), LabelsConfig(keep=keep), table, seed=seed
    )


@given(some, some, st.integers(1, 10), st.randoms(use_true_random=False))
def test_server_shares_no_text_with_anybody(train, test, size, random) -> None:
    try:
        drawn = draw(train, test, labels=("x",), max_samples=size)
    except DataError:
        return
    own = concat_datasets([drawn.dataset.validation, drawn.dataset.train])
    transfer = choose(rows(train), rows(test), max_samples=3).transfer
    assert not forms(own) & (forms(rows(test)) | forms(transfer) | forms(drawn.private))
    assert len(forms(own)) == len(own) <= size
    again = draw(random.sample(train, len(train)), test, labels=("x",), max_samples=size)
    assert again.dataset.train.text == drawn.dataset.train.text


def test_repeats_are_dropped_and_counted(write) -> None:
    train = [(f"row {n}", n % 3) for n in range(40)]
    theirs = [(text, NAMES[label]) for text, label in train]
    file = write("own.csv", [*theirs[:30], ("Tested", "x"), *((f"new {n}", "z") for n in range(9))])
    drawn = draw(train, [("tested", 0)], source=str(file))
    own = concat_datasets([drawn.dataset.validation, drawn.dataset.train])
    transfer = forms(choose(rows(train), rows([("tested", 0)]), max_samples=3).transfer)
    assert not forms(own) & ({"tested"} | transfer)
    assert len(own) + len(drawn.private) == 40 - 3 + 9
    shared = len(transfer & {text for text, _ in train[:30]})
    assert shared
    assert drawn.warnings[-3:] == (
        f"1 texts of {str(file)!r} are in the test set (no rows of the server)",
        f"{shared} texts of {str(file)!r} are in the transfer set (no rows of the server)",
        f"{30 - shared} private rows have the text of a server's row (dropped)",
    )


def test_rows_are_of_one_domain_and_a_quarter_judges() -> None:
    train = [(f"row {n}", n % 3) for n in range(43)]
    drawn = draw(train, [("t", 0)], max_samples=20)
    assert (len(drawn.dataset.validation), len(drawn.dataset.train)) == (5, 15)
    with pytest.raises(DataError, match=r"server\.domain='books'"):
        draw(train, [("t", 0)], domain="books")


@pytest.mark.parametrize(
    ("server", "words"),
    [
        ({"max_samples": 2}, r"server\.max_samples=2 to be at least the number of labels, 3"),
        ({"from": "test"}, r"server\.from='test'"),
        ({"from": "dev"}, r"server\.from='dev'"),
    ],
)
def test_impossible_rows_are_refused(server, words) -> None:
    with pytest.raises(DataError, match=words):
        draw([(f"row {n}", n % 3) for n in range(20)], [("t", 0)], **server)


def test_labels_are_those_of_the_data(write) -> None:
    file = write("own.csv", [(f"new {n}", "xyw"[n % 3]) for n in range(12)])
    train = [(f"row {n}", n % 3) for n in range(20)]
    with pytest.raises(DataError, match="not w"):
        draw(train, [("t", 0)], source=str(file))
    drawn = draw(train, [("t", 0)], source=str(file), keep=NAMES)
    assert any("outside labels.keep" in text for text in drawn.warnings)
    assert any("no row of the server has the label z" in text for text in drawn.warnings)


def test_labels_that_no_client_has_are_named() -> None:
    own = ServerDataset(rows([("a", 0)]), rows([("b", 2)]))
    (told,) = find_server_only_classes(own, [rows([("c", 0), ("d", 1)])], NAMES)
    assert told.endswith("has: z")
    assert not find_server_only_classes(own, [rows([("c", 0)]), rows([("d", 2)])], NAMES)


def test_rows_are_read_as_they_were_written(tmp_path) -> None:
    own = ServerDataset(rows([("a", 0), ("b", 2)]), rows([]))
    own.write(tmp_path)
    again = ServerDataset.read(tmp_path)
    assert again.train.text == own.train.text
    assert np.array_equal(again.train.label, own.train.label)
    assert not len(again.validation)
