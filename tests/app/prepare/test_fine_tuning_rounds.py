"""The default number of rounds, if all models are fine-tuned."""

from pathlib import Path

import pytest

from tests.cache.tiny import VALIDATED_SIZE, tiny, write_data
from tests.tiny_bert import write_tiny_bert


def fine_tuning(folder: Path, changes):
    text = Path(write_data(folder / "data.csv", size=VALIDATED_SIZE)).read_text()
    model = {"model": "transformer", "name": write_tiny_bert(folder / "bert", [text])}
    model |= {"num_features": None, "epochs": None}
    values = {f"{role}.{key}": x for role in ("teacher", "student") for key, x in model.items()}
    return tiny(folder, values, {"clients.count": 2}, changes, public=True)


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, 3),
        ({"rounds": 4}, 4),
        ({"client_fraction": 0.5}, 5),
        ({"student.frozen_layers": 0}, 5),
        ({"student.lora_rank": 2}, 5),
        ({"teacher.name": None}, 5),
        ({"data.input_type": "pair", "data.input_columns": ["a", "b"]}, 5),
    ],
)
def test_default_fine_tuning_takes_fewer_rounds(tmp_path, changes, expected):
    table = {"name": "anchored"} | {key: x for key, x in changes.items() if "." not in key}
    others = {key: x for key, x in changes.items() if "." in key}
    assert fine_tuning(tmp_path, others | {"algorithm": [table]}).plan.algorithm.rounds == expected
