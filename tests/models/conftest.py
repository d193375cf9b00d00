"""Synthetic texts and tiny models for the model, teacher and training tests."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.arrays import Int64Array
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from tests.tiny_bert import write_tiny_bert

LABELS = ("bad", "fine", "good")
WORDS = (("awful", "broken", "poor"), ("usual", "plain", "middling"), ("lovely", "great", "superb"))


def sentences(count: int, seed: int = 0) -> tuple[list[str], Int64Array]:
    """Generate variable-length texts and their labels. One word of each text reveals its class."""
    generator = np.random.default_rng(seed)
    label = generator.integers(0, 3, count)
    filler = ["the", "thing", "that", "came", "in", "a", "box", "on", "monday"]
    texts = []
    for value in label:
        words = list(generator.choice(filler, generator.integers(1, 12)))
        words.insert(int(generator.integers(0, len(words) + 1)), generator.choice(WORDS[value]))
        texts.append(" ".join(words))
    return texts, label.astype(np.int64)


def make(
    model: TrainableModel, texts: Sequence[str], seed: int = 0, cache: Path | None = None
) -> Classifier:
    return model.build(
        len(LABELS), seed=seed, public_inputs=texts, fit_inputs=texts, cache_dir=cache
    )


@pytest.fixture(scope="session")
def tiny_bert(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The directory of a randomly initialized BERT with hidden size 32 and a tokenizer."""
    return write_tiny_bert(tmp_path_factory.mktemp("tiny-bert"), sentences(60)[0])


@pytest.fixture(
    params=["bow", "bow hidden", "encoder", "encoder hidden", "transformer", "pretrained"]
)
def model(request: pytest.FixtureRequest, tiny_bert: str) -> TrainableModel:
    """A small configuration of each trainable text model."""
    short = {"epochs": 12, "patience": 12, "batch_size": 8}
    small = {
        "num_layers": 1,
        "hidden_size": 16,
        "num_heads": 2,
        "vocab_size": 300,
        "learning_rate": 0.01,
    }
    match request.param:
        case "bow":
            return BagOfWords(**short)
        case "bow hidden":
            return BagOfWords(hidden_size=8, **short)
        case "encoder" | "encoder hidden" as kind:
            hidden = 8 if kind == "encoder hidden" else 0
            # The encoder is random, so a smaller validation set favors the untrained head.
            short |= {"validation_fraction": 0.12}
            return EncoderModel(name=tiny_bert, hidden_size=hidden, max_length=32, **short)
        case "transformer":
            return Transformer(max_length=32, **small, **short)
        case _:
            return Transformer(name=tiny_bert, max_length=32, learning_rate=0.01, **short)
