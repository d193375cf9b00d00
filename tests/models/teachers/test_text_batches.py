"""A frozen teacher pads its batches only where that changes no answer."""

import numpy as np
import pytest
import transformers

from fedkd.models.determinism import fork_rng
from fedkd.models.hf.tokenization import train_tokenizer
from fedkd.models.teachers.text_batches import DECODERS, ENCODERS, TOKENS_PER_TEXT, text_batches
from fedkd.models.teachers.text_classifier import TextClassifier

TEXTS = ["a b c d e f", "b", "", "c a f", "f e d c", "a a", "e [PAD]"]
SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "vocab_size": 300}


@pytest.fixture(scope="module")
def tokenizer():
    tokenizer = train_tokenizer(TEXTS, 300, 512)
    tokenizer.backend_tokenizer.post_processor = None  # which leaves the empty text no token
    return tokenizer


def network(kind, pad_token_id=0):
    heads = {"num_attention_heads": 2, "num_key_value_heads": 2, "head_dim": 4}
    config = transformers.AutoConfig.for_model(
        kind, **SIZES, **heads, pad_token_id=0, initializer_range=0.5
    )
    with fork_rng(0):
        module = transformers.AutoModelForSequenceClassification.from_config(config)
    module.config.pad_token_id = pad_token_id
    return module.eval()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "pad_token_id"),
    [*((kind, 0) for kind in (*ENCODERS, *DECODERS)), *((kind, -1) for kind in DECODERS)],
)
def test_padded_texts_get_the_answers_that_they_get_alone(kind, pad_token_id, tokenizer):
    module = network(kind, pad_token_id)
    assert len(list(text_batches(module, tokenizer, TEXTS, 8))) == 2  # The empty text has its own.
    alone, together = (TextClassifier(module, tokenizer, size).logits(TEXTS) for size in (1, 8))
    np.testing.assert_allclose(together, alone, atol=1e-4)


def test_other_architectures_and_subclasses_get_no_padding(tokenizer):
    class MeanPooled(transformers.BertForSequenceClassification):
        pass

    for module in (network("convbert"), network("gpt2", None), MeanPooled(network("bert").config)):
        batches = text_batches(module, tokenizer, TEXTS[:2], 8)
        assert sorted(rows for rows, _ in batches) == [[0], [1]]


@pytest.mark.parametrize(("num_tokens", "sizes"), [(1, [4, 2]), (2 * TOKENS_PER_TEXT, [2, 2, 2])])
def test_batch_is_limited_in_texts_and_in_tokens(num_tokens, sizes, tokenizer):
    texts = [" ".join("a" * num_tokens)] * 6
    assert [len(rows) for rows, _ in text_batches(network("bert"), tokenizer, texts, 4)] == sizes
