"""Tests of static embeddings in the model2vec and sentence-transformers formats."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save_file

from fedkd._utils.files import write_json
from fedkd.errors import ModelError
from fedkd.models import saved_classifier
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.training import trainer
from tests.errors import raises
from tests.models.tiny_model2vec import TEXTS, VECTORS, WORDS, Y_TRUE, write_tokenizer

from .conftest import LABELS, make


@pytest.fixture(params=["model2vec", "model2vec, shared vectors", "sentence-transformers"])
def static_folder(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A model directory that stores ``VECTORS`` in each supported format."""
    root = tmp_path / "static"
    module_dir = root / "0_StaticEmbedding" if request.param == "sentence-transformers" else root
    module_dir.mkdir(parents=True)
    write_tokenizer(module_dir)
    match request.param:
        case "model2vec":
            tensors = {"embeddings": VECTORS}
        case "sentence-transformers":
            tensors = {"embedding.weight": VECTORS}
        case _:
            order = np.random.default_rng(1).permutation(len(WORDS))
            weights = np.linspace(0.5, 2, len(WORDS))
            shared = np.empty_like(VECTORS)
            shared[order] = VECTORS / weights[:, None]
            tensors = {"embeddings": shared, "mapping": order, "weights": weights}
    save_file(tensors, module_dir / "model.safetensors")
    if module_dir == root:
        write_json(root / "config.json", {"model_type": "model2vec", "normalize": True})
    else:
        kind = "sentence_transformers.models.StaticEmbedding"
        write_json(root / "modules.json", [{"name": "0", "path": module_dir.name, "type": kind}])
    return str(root)


def test_static_embedding_averages_word_vectors_as_its_library_does(static_folder: str):
    encoder = load_sentence_encoder(static_folder, 32)
    in_vocab, with_unknown = encoder.encode(["the box that came", "the box that xylophone came"])
    words = [WORDS.index(word) for word in ["the", "box", "that", "came"]]
    np.testing.assert_allclose(in_vocab, VECTORS[words].mean(axis=0), atol=1e-6)
    # model2vec skips unknown words, whereas sentence-transformers embeds them.
    unknown = VECTORS[0] if Path(static_folder, "modules.json").exists() else 0
    np.testing.assert_allclose(with_unknown, (in_vocab * 4 + unknown) / 5, atol=1e-6)


@pytest.mark.slow
def test_head_on_static_embeddings_fits_and_reloads(static_folder: str, tmp_path: Path):
    model = EncoderModel(name=static_folder, hidden_size=8, max_steps=150, learning_rate=0.01)
    built = make(model, TEXTS)
    trainer.fit(built, TEXTS, trainer.hard_label_loss(Y_TRUE), model, seed=0)
    probs = trainer.predict_proba(built, TEXTS)
    assert (probs.argmax(axis=1) == Y_TRUE).mean() > 0.9
    built.save(tmp_path / "saved", LABELS)
    assert np.array_equal(
        trainer.predict_proba(saved_classifier.load_classifier(tmp_path / "saved"), TEXTS), probs
    )


def test_missing_static_embedding_weights_are_reported(static_folder: str):
    next(Path(static_folder).rglob("*.safetensors")).unlink()
    with raises(ModelError, key="model.name", code="missing_file"):
        make(EncoderModel(name=static_folder), TEXTS)
