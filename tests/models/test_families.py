"""Compatibility tests for Transformers architectures, using tiny random models."""

from pathlib import Path

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModel

from fedkd.models import saved_classifier
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.hf.tokenization import train_tokenizer
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer
from fedkd.models.training.embeddings import embed, head_weights, last_layer
from tests.models.families import FAMILIES

from .conftest import LABELS, make, sentences

TEXTS, Y_TRUE = sentences(12)
LONG = " ".join(TEXTS * 8)


def write_tiny(folder: Path, family: str) -> str:
    """Save a tiny model and a tokenizer."""
    tokenizer = train_tokenizer(TEXTS, 300, 10**6)
    config = AutoConfig.for_model(
        family,
        vocab_size=len(tokenizer),
        pad_token_id=tokenizer.pad_token_id,
        eos_token_id=tokenizer.sep_token_id,
        **FAMILIES[family],
    )
    with fork_rng(3):
        AutoModel.from_config(config).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


@pytest.mark.slow
def test_t5_works_as_sentence_encoder(tmp_path: Path) -> None:
    encoder = load_sentence_encoder(write_tiny(tmp_path, "t5"), 64)
    vectors = encoder.encode(TEXTS)
    assert vectors.shape == (len(TEXTS), 32) and np.ptp(vectors, axis=0).all()


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_architecture_supports_training_embedding_and_reloading(
    family: str, tmp_path: Path
) -> None:
    model = Transformer(name=write_tiny(tmp_path / "base", family), max_length=128, epochs=1)
    built = make(model, TEXTS)
    trainer.fit(built, TEXTS, trainer.hard_label_loss(Y_TRUE), model, seed=0)
    texts = [*TEXTS, LONG, ""]
    probs = trainer.predict_proba(built, texts)
    assert np.isfinite(probs).all()
    unbatched = np.concatenate([trainer.predict_proba(built, [text]) for text in texts[-4:]])
    np.testing.assert_allclose(unbatched, probs[-4:], atol=1e-5)
    vectors, head = embed(built, texts), last_layer(built)
    bias = 0 if head.bias is None else head.bias.detach().numpy()
    logits = torch.from_numpy(vectors @ head_weights(built).T + bias)
    np.testing.assert_allclose(torch.softmax(logits.double(), -1), probs, atol=1e-5)
    built.save(tmp_path / "saved", LABELS)
    loaded = saved_classifier.load_classifier(tmp_path / "saved")
    np.testing.assert_allclose(trainer.predict_proba(loaded, texts), probs, atol=1e-6)
