"""Tests for the centralized baseline's training data."""

from pathlib import Path

from fedkd._utils.json_lines import write_rows
from fedkd.app.baselines.classifier_baselines import pool_private_data
from fedkd.data.samples import Samples
from fedkd.data.types.text import Texts
from fedkd.federation.run_directory import RunDirectory


def test_centralized_training_data_excludes_test_texts(tmp_path: Path) -> None:
    run_dir = RunDirectory(tmp_path)
    write_rows(run_dir.client(0) / "private.jsonl", {"text": ["b", "Same  text"], "label": [1, 0]})
    write_rows(run_dir.client(1) / "private.jsonl", {"text": ["a", "b"], "label": [2, 0]})
    write_rows(run_dir.public / "test.jsonl", {"text": ["same text", "c"]})
    pooled = pool_private_data(run_dir, 2)
    assert list(pooled.text) == ["a", "b", "b"]
    assert pooled.label.tolist() == [2, 0, 1]


def test_pooled_data_does_not_depend_on_the_order_of_clients(tmp_path):
    folder, pooled = RunDirectory(tmp_path), []
    Samples.of(Texts()).write(folder.public / "test.jsonl")
    for texts in ("ab", "ba"):
        for index, text in enumerate(texts):
            Samples.of(Texts([text]), [0]).write(folder.client(index) / "private.jsonl")
        pooled.append(pool_private_data(folder, 2).inputs)
    assert pooled[0] == pooled[1]
