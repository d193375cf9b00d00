"""Samples in time order are recognized, and split in contiguous blocks."""

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_breast_cancer, load_iris, load_wine

from fedkd.app.prepare.folds import split_fold
from fedkd.data.checks.row_order import is_in_time_order
from fedkd.data.clients_config import ClientsConfig
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.split.federated_data import split_federation
from fedkd.data.split.holdout import add_test_splits
from fedkd.data.split.keys import derive_keys, split_keys
from fedkd.data.types.array import Arrays
from fedkd.data.types.table import TableRows
from fedkd.generators.perturbation import Perturbation
from fedkd.pipeline.local_data import LocalData
from tests.errors import codes

RNG = np.random.default_rng(0)
EPISODE = np.arange(300) // 15
LABELS = RNG.permutation(20)[EPISODE] % 2
NOISE = RNG.normal(size=(300, 5))
DRIFTING = RNG.normal(size=(20, 5))[EPISODE] + 0.1 * NOISE
BY_CLASS = np.argsort(LABELS, kind="stable")


def test_recordings_are_found_even_if_sorted_by_class_but_not_once_shuffled():
    phases = RNG.uniform(0, 7, (300, 2, 1))
    waves = RNG.uniform(1, 9, (20, 2, 1))[EPISODE] * np.sin(np.arange(12) * 0.9 + phases)
    waves += DRIFTING[:, :2, None]
    for inputs in (DRIFTING, Arrays(waves), Arrays(waves.swapaxes(1, 2))):
        samples = Samples.of(inputs, LABELS)
        assert is_in_time_order(samples) and is_in_time_order(samples.select(BY_CLASS))
        assert not is_in_time_order(samples.select(RNG.permutation(300)))


def test_a_column_of_timestamps_does_not_hide_a_recording():
    for rows_per_tick in (1, 4):
        ticks = np.arange(300) // rows_per_tick
        assert is_in_time_order(Samples.of(np.c_[ticks, DRIFTING], LABELS))


def dated(features, days):
    columns = {f"x{index}": cells for index, cells in enumerate(features.T)} | {"seen": days}
    fields = [
        {"name": name, "type": "datetime" if name == "seen" else "number"} for name in columns
    ]
    return TableRows.from_arrays(columns, DataSchema.from_dict({"fields": fields}))


@pytest.mark.parametrize("days", [np.arange(300) / 24, EPISODE * 1.0], ids=["hours", "days"])
def test_shuffled_recordings_are_kept_whole_by_their_dates(days):
    order = np.random.default_rng(1).permutation(300)
    keys = split_keys(Samples.of(dated(DRIFTING, days), LABELS).select(order))
    assert len(set(keys)) >= 7 and len(set(zip(EPISODE[order], keys, strict=True))) == 20


def test_unrelated_dates_make_no_time_series_of_a_sorted_table():
    x, y = load_breast_cancer(return_X_y=True)
    order = x[:, 0].argsort()
    days = np.random.default_rng(1).choice([*range(10), np.nan], len(y))
    assert split_keys(Samples.of(dated(x[order], days), y[order])) == ()


def test_similar_neighbors_suffice():
    assert is_in_time_order(Samples.of(DRIFTING, RNG.integers(2, size=300)))


@pytest.mark.parametrize("load", [load_iris, load_wine, load_breast_cancer])
def test_sorted_tables_raise_no_alarm(load):
    x, y = load(return_X_y=True)
    by_class = np.argsort(y, kind="stable")
    for order in (np.arange(len(y)), by_class, np.r_[by_class[::2], by_class[1::2]]):
        assert not is_in_time_order(Samples.of(x[order], y[order]))


@pytest.mark.slow
def test_a_table_sorted_by_any_column_is_no_time_series_however_correlated_they_are():
    x, y = load_breast_cancer(return_X_y=True)
    for column in x.T:
        for order in (column.argsort(), np.lexsort((-column, y))):
            assert not is_in_time_order(Samples.of(x[order], y[order]))
    # This column nearly decides the label, and the others are functions of it.
    risk = np.sort(RNG.normal(size=2000))
    x = np.c_[risk, np.exp(risk), risk**2, np.tanh(risk)] + [0, 0.2, 0.2, 0.2] * RNG.normal(
        size=(2000, 4)
    )
    assert not is_in_time_order(Samples.of(x, risk + RNG.normal(0, 0.1, 2000) > 0))


def test_a_table_sorted_by_a_category_is_no_time_series():
    x = np.c_[EPISODE, RNG.normal(size=(20, 5))[EPISODE] + 0.1 * NOISE]
    assert not is_in_time_order(Samples.of(x, LABELS))


def test_sites_may_each_be_sorted_by_class():
    labels = np.arange(600) // 30 % 2
    sites = tuple(str(row // 60) for row in range(600))
    rows = np.random.default_rng(1).normal(size=(600, 5)) + labels[:, None]
    assert split_keys(Samples.of(rows, labels, domain=sites)) == ()


def cuts(keys):
    return np.flatnonzero(np.array(keys[1:]) != np.array(keys[:-1]))


def test_blocks_end_between_recordings_also_once_the_test_rows_are_gone():
    samples = Samples.of(DRIFTING, LABELS)
    keys = split_keys(samples)
    assert len(set(keys)) == len(cuts(keys)) + 1 >= 7
    assert np.diff(EPISODE)[cuts(keys)].all()
    (splits,) = add_test_splits([{"train": samples}], 0.2, 0).sources
    kept = np.isin(samples.record_keys, splits["train"].record_keys)
    again = split_keys(splits["train"])
    assert len(set(again)) >= 5 and np.diff(EPISODE[kept])[cuts(again)].all()
    assert not splits["train"].group and not splits["test"].group


def test_a_recurring_sample_does_not_join_all_blocks():
    rows = np.where(np.arange(300)[:, None] % 15 == 7, 0, DRIFTING)
    (keys,) = derive_keys([Samples.of(Arrays(rows), LABELS)])
    assert keys.num_blocks and keys.num_copies == 20 and 7 <= len(set(keys.values)) <= 20


def test_texts_that_are_grouped_by_topic_are_no_time_series():
    samples = Samples.of([f"message {row}" for row in range(300)], LABELS)
    assert derive_keys([samples])[0].num_blocks == 0 and split_keys(samples) == ()


@pytest.mark.parametrize("seed", range(4))
def test_one_recording_per_class_leaves_every_class_in_training_and_some_rows_to_test(seed):
    walk = np.random.default_rng(seed).normal(size=(400, 6)).cumsum(axis=0)
    holdout = add_test_splits([{"train": Samples.of(walk, np.arange(400) // 100)}], 0.2, seed)
    (splits,) = holdout.sources
    assert codes(holdout.notices) == ["kept_together"]
    assert set(splits["train"].label) == {0, 1, 2, 3} and 30 < len(splits["test"]) < 160


def federation(tmp_path, *, uses_dp=False, has_test_file=False, **settings):
    rows = pd.DataFrame(DRIFTING).add_prefix("x").assign(episode=EPISODE, label=LABELS)
    rows.to_csv(tmp_path / "train.csv", index=False)
    if has_test_file:
        rows.assign(x0=0.5).to_csv(tmp_path / "test.csv", index=False)
    columns = [f"x{index}" for index in range(5)]
    data = DataConfig(source=str(tmp_path), input_type="table", input_columns=columns, **settings)
    if data.cv:
        data = data.model_copy(update={"test_size": 0})  # as the plan of a run does
    return split_federation(data, LabelsConfig(), ClientsConfig(count=2), 0, uses_dp=uses_dp)


def episodes(parts):
    values = np.concatenate([part.inputs.numbers[:, 1] for part in parts])
    return set(EPISODE[np.abs(values[:, None] - DRIFTING[:, 1]).argmin(axis=1)])


def test_no_recording_is_in_two_folds_even_if_it_was_dealt_to_several_clients(tmp_path):
    data = federation(tmp_path, cv=3)
    tested = [episodes(c.test for c in split_fold(data, fold, 3, 0).clients) for fold in range(3)]
    assert sorted(episode for fold in tested for episode in fold) == list(range(20))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, ["kept_together"]),
        ({"cv": 3}, ["kept_together"]),
        ({"uses_dp": True}, ["ordered"]),
        ({"uses_dp": True, "cv": 3}, ["ordered"]),
        ({"uses_dp": True, "group_column": "episode"}, []),
        ({"group_column": "episode"}, []),
        ({"test_size": 0}, []),
        ({"has_test_file": True}, []),
    ],
)
def test_time_series_is_split_sample_by_sample_only_under_dp(settings, expected, tmp_path):
    data = federation(tmp_path, **settings)
    found = [code for code in codes(data.warnings) if code == "kept_together"]
    assert found + ["ordered"] * len(data.ordered_domains) == expected


def test_a_client_validates_on_whole_recordings_but_still_counts_each_row_as_a_person():
    samples = Samples.of(DRIFTING, LABELS)
    keys = split_keys(samples)
    sizes = []
    for secret in range(8):
        data = LocalData(
            samples.inputs, LABELS, Perturbation(bytes([secret])), (), 1, split_keys=keys
        )
        train, held_out = data.split
        assert not set(EPISODE[train]) & set(EPISODE[held_out]) and not data.training_groups
        sizes.append(len(held_out))
    assert 10 < np.mean(sizes) < 60
