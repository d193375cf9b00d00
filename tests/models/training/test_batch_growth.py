"""In fine-tuning, the default batch and learning rate grow with the data."""

import numpy as np
import pytest

from fedkd.models.hf import transformer
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer
from fedkd.models.training.anchored_teacher import anchored_schedule
from tests.models.conftest import make, sentences


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, [16, 40, 64]),
        ({"epochs": 10}, [16, 40, 64]),
        ({"epochs": 2}, [16, 20, 64]),
        ({"batch_size": 16}, [16, 16, 16]),
        ({"batch_size": 8}, [8, 8, 8]),
        ({"learning_rate": 2e-5}, [16, 16, 16]),
        ({"max_steps": 50}, [16, 16, 16]),
        ({"name": None}, [32, 32, 32]),
    ],
)
def test_only_a_default_batch_grows_and_leaves_100_steps(settings, expected):
    model = Transformer(**{"name": "any"} | settings)
    assert [model.with_batches_for(n).batch_size for n in (100, 1000, 10_000)] == expected


def test_learning_rate_grows_once_with_the_square_root_of_the_batch(tiny_bert):
    model = Transformer(name=tiny_bert)
    rate = model.peak_learning_rate
    assert model.with_batches_for(400).peak_learning_rate == rate
    assert model.with_batches_for(1600).with_batches_for(1600).peak_learning_rate == 2 * rate


def test_schedules_count_the_steps_of_the_grown_batch():
    model = Transformer(name="any")
    fixed = model.without_validation(3200).with_batches_for(3200)
    assert (fixed.max_steps, fixed.batch_size) == (4 * 50, 64)
    assert anchored_schedule(model.for_refinement(), 3200) == (100, (32, 32))


@pytest.mark.parametrize(
    ("settings", "merged_tokens", "expected"),
    [({}, 4096, 64), ({}, 1, 16), ({"gradient_checkpointing": True}, 4096, 16)],
)
def test_only_short_texts_pass_in_more_than_the_smallest_batch(
    settings, merged_tokens, expected, tiny_bert, monkeypatch
):
    monkeypatch.setattr(transformer, "MERGED_MICROBATCH_TOKENS", merged_tokens)
    texts, labels = sentences(128)
    model = Transformer(name=tiny_bert, **settings).with_batches_for(1600).with_steps(2)
    built = make(model, texts)
    sizes = []

    def note(module, _, output):
        if module.training:
            sizes.append(len(output.logits))

    built.module.register_forward_hook(note)
    trainer.fit(built, texts, trainer.hard_label_loss(np.asarray(labels)), model, seed=0)
    assert sizes == [expected] * (128 // expected)
