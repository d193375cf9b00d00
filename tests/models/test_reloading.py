"""Within a run, a saved transformer is built once, and later ones only bring their weights."""

from unittest.mock import Mock

import pytest
import torch

from fedkd._utils.compute_settings import RuntimeConfig, use_runtime
from fedkd._utils.files import write_json
from fedkd.models.hf import reloading, transformer
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training.trainer import predict_logits
from tests.tiny_bert import write_tiny_bert

TEXTS = ["a good day", "bad"]


@pytest.mark.slow
@pytest.mark.parametrize("is_pooled", [False, True])
def test_reloaded_models_equal_loaded_ones_and_share_no_weights(is_pooled, tmp_path, monkeypatch):
    name = write_tiny_bert(tmp_path / "bert", TEXTS, 0.5)
    if is_pooled:
        pooling = {"embedding_dimension": 32, "pooling_mode": "mean"}
        write_json(tmp_path / "bert" / "1_Pooling" / "config.json", pooling)
    folders = [tmp_path / letter for letter in "abc"]
    for seed, (folder, classes) in enumerate(zip(folders, ("xy", "xy", "yx"), strict=True)):
        model = Transformer(name=name).build(2, seed=seed, public_inputs=(), fit_inputs=())
        with torch.no_grad():
            next(model.module.parameters()).mul_(1 + seed)
        model.save(folder, classes)
    expected = [predict_logits(Transformer.load(folder), TEXTS) for folder in folders]

    monkeypatch.setattr(reloading, "_skeletons", {})
    monkeypatch.setattr(transformer, "load_config", builds := Mock(wraps=transformer.load_config))
    with use_runtime(RuntimeConfig()):
        for index in (0, 1, 0, 2):
            loaded = Transformer.load(folders[index])
            assert (predict_logits(loaded, TEXTS) == expected[index]).all()
            for weight in loaded.module.parameters():
                assert weight.requires_grad
                weight.detach().zero_()
    assert builds.call_count == 2  # The last one has other classes.
