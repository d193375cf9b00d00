"""A checkpoint's own code never runs, even if the user would agree to Transformers' prompt."""

import pytest

from fedkd._utils.files import read_json, write_json
from fedkd.errors import ModelError
from fedkd.models.hf.transformer import AUTO_CLASS, Transformer
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

TEXTS = ["a good film", "a bad film"]
CODE = "custom.Custom"
NO_CLASSIFIER = {"model_type": "bert-generation", "auto_map": {AUTO_CLASS: CODE}}


@pytest.mark.parametrize(
    "changes",
    [
        {"model_type": "custom", "auto_map": {"AutoConfig": CODE}},
        NO_CLASSIFIER,
        NO_CLASSIFIER | {"architectures": ["CustomForSequenceClassification"]},
    ],
    ids=["config", "model", "new-head"],
)
def test_code_in_a_checkpoint_is_refused_without_a_prompt(changes, tmp_path, monkeypatch):
    folder = tmp_path / "model"
    name = write_tiny_bert(folder, TEXTS)
    write_json(folder / "config.json", read_json(folder / "config.json") | changes)
    marker = tmp_path / "executed"
    (folder / "custom.py").write_text(f"open({str(marker)!r}, 'w').close()")
    monkeypatch.setattr("builtins.input", lambda *_: "y")
    with raises(ModelError, code="unreadable_file"):
        Transformer(name=name).build(2, seed=0, public_inputs=TEXTS, fit_inputs=TEXTS)
    assert not marker.exists()
