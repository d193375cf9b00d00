"""Named columns of samples, which no container between a file and a client has to list."""

import numpy as np
import pandas as pd
import pytest

import fedkd
from clients.client import load_client
from fedkd.cache.keys import digest
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.types.table import TableRows


def numbered(size: int) -> Samples:
    rows = np.arange(size)
    inputs = TableRows.from_columns({"x": rows.astype(float)}, "rows", None)
    days = [f"2024-01-{row % 28 + 1:02}" for row in rows]
    return Samples.of(inputs, rows % 2, weight=rows / 4, day=days, is_odd=rows % 2 == 1)


@pytest.mark.parametrize("size", [600, 4500])  # Large files have another reader.
def test_columns_are_selected_joined_and_stored_alike(tmp_path, size):
    samples = numbered(size)
    parts = [samples.select(range(start, size, 2)) for start in (1, 0)]
    concat_datasets(parts).write(tmp_path / "private.jsonl")
    stored = Samples.read(tmp_path / "private.jsonl")
    rows = np.r_[1:size:2, 0:size:2]
    np.testing.assert_array_equal(stored.inputs.numbers[:, 0], rows)
    np.testing.assert_array_equal(stored.columns["weight"], rows / 4)
    np.testing.assert_array_equal(stored.columns["is_odd"], rows % 2 == 1, strict=True)
    assert stored.columns["day"] == tuple(f"2024-01-{row % 28 + 1:02}" for row in rows)


def test_joining_fills_in_labels_and_strings_but_invents_no_numbers():
    first = Samples.of(["a"], [1], ["ann"], weight=[2.0])
    joined = concat_datasets([first, Samples.of(["b"])])
    assert (joined.label.tolist(), joined.group) == ([1, -1], ("ann", ""))
    assert "weight" not in joined.columns
    assert concat_datasets([first, Samples.of([])]).columns["weight"].tolist() == [2.0]


def test_hash_that_names_a_clients_file_is_that_of_earlier_releases():
    samples = Samples.of(["a", "b"], [0, 1], ["ann", "bob"])
    assert digest(samples) == "86bf6c399c200bb40f0c204aa6c284a7"
    assert digest(samples.with_columns(weight=[1.0, 2.0])) != digest(samples)


@pytest.mark.slow
@pytest.mark.parametrize("size", [600, 4500])
def test_column_that_the_reader_selects_reaches_the_clients(monkeypatch, tmp_path, size):
    monkeypatch.chdir(tmp_path)
    selected = ColumnNames._selected

    def with_ticket(self, names=()):
        yield from selected(self, names)
        if self.label:
            yield "ticket", "ticket"

    monkeypatch.setattr(ColumnNames, "_selected", with_ticket)
    x = np.random.default_rng(0).permutation(2 * size)
    tickets = [f"ticket {value}" for value in x]
    pd.DataFrame({"x": x, "ticket": tickets, "label": x > size}).to_csv("rows.csv", index=False)
    data = {"source": "rows.csv", "input_type": "table", "input_columns": ["x"]}
    settings = {"data": data, "clients.count": 2, "seeds": [0], "algorithm.rounds": 1}
    quick = {"run.baselines": False, "run.n_jobs": 1, "data.transfer.max_samples": 50}
    result = fedkd.run(settings, overrides=quick, progress=False)
    client = load_client(result.seeds[0].client(0))
    train, test = map(client.load_private_data, ("private", "test"))
    assert len(train) > size / 2 and len(test) > size / 10
    for view in (train, test, client.local_data()):
        expected = tuple(f"ticket {value:.0f}" for value in view.inputs.numbers[:, 0])
        assert view.columns["ticket"] == expected
