"""With ``max_batch_size``, the batch and the learning rate grow with the data."""

import numpy as np
import pytest

from fedkd.models.hf import transformer
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer
from fedkd.models.training.anchored_teacher import anchored_schedule
from tests.models.conftest import make, sentences


@pytest.mark.parametrize(("limit", "expected"), [(None, 16), (8, 16), (24, 24), (64, 40)])
def test_batch_grows_to_25_steps_per_epoch_within_its_limit(limit, expected):
    model = Transformer(name="any", max_batch_size=limit)
    assert model.with_batches_for(1000).batch_size == expected


def test_learning_rate_grows_once_with_the_square_root_of_the_batch():
    model = Transformer(name="any", learning_rate=1e-4, max_batch_size=64)
    assert model.with_batches_for(400).peak_learning_rate == 1e-4
    assert model.with_batches_for(1600).with_batches_for(1600).peak_learning_rate == 2e-4


def test_schedules_count_the_steps_of_the_grown_batch():
    model = Transformer(name="any", max_batch_size=64)
    assert model.fixed_steps(3200) == 4 * 50
    assert anchored_schedule(model.for_refinement(), 3200) == (100, (32, 32))


@pytest.mark.parametrize(
    ("settings", "merged_tokens", "expected"),
    [({}, 4096, 4), ({}, 1, 2), ({"gradient_checkpointing": True}, 4096, 2)],
)
def test_only_short_texts_pass_in_more_than_the_given_batch(
    settings, merged_tokens, expected, tiny_bert, monkeypatch
):
    monkeypatch.setattr(transformer, "MERGED_MICROBATCH_TOKENS", merged_tokens)
    texts, labels = sentences(100)
    model = Transformer(name=tiny_bert, batch_size=2, max_batch_size=4, max_steps=2, **settings)
    built = make(model, texts)
    sizes = []

    def note(module, _, output):
        if module.training:
            sizes.append(len(output.logits))

    built.module.register_forward_hook(note)
    trainer.fit(built, texts, trainer.hard_label_loss(np.asarray(labels)), model, seed=0)
    assert sizes == [expected] * (8 // expected)
