"""The warning about samples in time order, whose random split leaks."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest
from sklearn.datasets import load_breast_cancer, load_iris, load_wine

from fedkd.data.checks.row_order import is_in_time_order
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.samples import Samples
from fedkd.data.split.corpus import load_corpus
from fedkd.data.types.array import Arrays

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


def test_runs_of_labels_or_similar_neighbors_suffice():
    assert is_in_time_order(Samples.of([f"message {row}" for row in range(300)], LABELS))
    assert is_in_time_order(Samples.of(DRIFTING, RNG.integers(2, size=300)))


@pytest.mark.parametrize("load", [load_iris, load_wine, load_breast_cancer])
def test_sorted_tables_raise_no_alarm(load):
    x, y = load(return_X_y=True)
    by_class = np.argsort(y, kind="stable")
    for order in (np.arange(len(y)), by_class, np.r_[by_class[::2], by_class[1::2]]):
        assert not is_in_time_order(Samples.of(x[order], y[order]))


def test_sites_may_each_be_sorted_and_a_table_may_be_sorted_by_a_column():
    labels = np.arange(300) // 30 % 2
    sites = tuple(str(row // 60) for row in range(300))
    assert not is_in_time_order(Samples(NOISE, labels, sites))
    assert not is_in_time_order(Samples.of(NOISE[NOISE[:, 0].argsort()], labels[::-1].cumsum() % 2))


@pytest.mark.parametrize(
    ("settings", "has_test_file", "warns"),
    [
        ({}, False, True),
        ({"cv": 3}, False, True),
        ({"group_column": "episode"}, False, False),
        ({"test_size": 0}, False, False),
        ({}, True, False),
    ],
)
def test_only_a_random_split_is_warned_about(settings, has_test_file, warns, tmp_path):
    rows = pd.DataFrame(DRIFTING).add_prefix("x").assign(episode=EPISODE, label=LABELS)
    rows[:240].to_csv(tmp_path / "train.csv", index=False)
    if has_test_file:
        rows[240:].to_csv(tmp_path / "test.csv", index=False)
    data = DataConfig(source=str(tmp_path), input_type="table", **settings)
    if data.cv:
        data = data.model_copy(update={"test_size": 0})  # as the plan of a run does
    data = data.model_copy(update={"transfer": data.transfer.model_copy(update={"from_": "train"})})
    warnings = load_corpus(data, LabelsConfig(), 0).warnings
    assert ("ordered_samples" in [warning.code for warning in warnings]) == warns
