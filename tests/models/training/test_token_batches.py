"""A transformer's inference is batched by tokens, within the memory of its training."""

import numpy as np
import pytest

from fedkd._utils.files import read_json, write_json
from fedkd.errors import ModelError, ScenarioError
from fedkd.federation.client_view import ReceivedStudent
from fedkd.models import check_model_specs
from fedkd.models.featurized import token_batches
from fedkd.models.hf.transformer import Transformer
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.spec import ModelSpec, TeacherSpec
from fedkd.models.training import trainer
from tests.errors import raises
from tests.models.conftest import make

TEXTS = ["a"] * 100 + ["a " * 50]  # of 3 tokens each, and one that is truncated to 12


def build(**settings):
    return make(Transformer(hidden_size=8, max_length=12, batch_size=4, **settings), TEXTS)


def batch_sizes(model, batch_size=None) -> list[int]:
    sizes = []
    with model.module.register_forward_hook(lambda _, __, out: sizes.append(len(out.logits))):
        trainer.predict_logits(model, TEXTS, batch_size)
    return sizes


@pytest.mark.parametrize("budget", [1, 30, 1024])
def test_batches_have_each_text_once_within_the_budget_and_with_little_padding(budget):
    lengths = np.random.default_rng(0).integers(0, 40, 400)
    batches = list(token_batches(np.arange(0, 400, 2), lengths, budget))
    assert sorted(np.concatenate(batches)) == list(range(0, 400, 2))
    assert all(len(b) == 1 or len(b) * max(1, *lengths[b]) <= budget for b in batches)
    assert sum(len(b) * lengths[b].max() for b in batches) < 1.1 * lengths[::2].sum()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "size"),
    [
        ({}, 32),  # two layers × four texts × 12 tokens
        ({"num_microbatches": 4}, 8),
        ({"gradient_checkpointing": True}, 16),
        ({"eval_batch_tokens": 150}, 50),
    ],
)
def test_short_texts_fill_the_memory_of_training(tmp_path, settings, size):
    model = build(**settings)
    model.save(tmp_path, list("abc"))
    assert batch_sizes(model)[:2] == batch_sizes(load_classifier(tmp_path))[:2] == [1, size]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("own", "size"), [({}, 32), ({"num_microbatches": 32}, 8), ({"eval_batch_tokens": 15}, 5)]
)
def test_client_predicts_with_the_student_within_its_own_memory(tmp_path, own, size):
    build().save(tmp_path, list("abc"))
    student = ReceivedStudent(Transformer(), "", tmp_path, None, None, Transformer(**own))
    assert max(batch_sizes(student.load())) == size


@pytest.mark.slow
def test_texts_can_still_be_predicted_alone_with_the_same_result():
    model = build(eval_batch_tokens=10_000)
    assert set(batch_sizes(model, 1)) == {1}
    alone = trainer.predict_logits(model, TEXTS, 1)
    np.testing.assert_allclose(trainer.predict_logits(model, TEXTS), alone, atol=1e-6)


def test_validation_loss_sees_the_batch_size_of_training():
    model = build()
    inputs = model.featurize(TEXTS)
    assert trainer.mean_loss(model, inputs, lambda x, _: x.new_tensor(len(x)), np.arange(96)) == 4


def test_out_of_memory_in_inference_names_the_token_budget():
    model = build()
    model.module.register_forward_hook(lambda _, __, out: out.logits.new_empty(2**60))
    with raises(ModelError, code="out_of_memory", key="model.eval_batch_tokens"):
        trainer.predict_logits(model, TEXTS)


def test_student_of_0_7_0_loads_but_its_scenario_key_is_refused(tmp_path):
    build().save(tmp_path, list("abc"))
    values = read_json(tmp_path / "fedkd.json")
    assert "eval_batch_tokens" not in values  # or clients would refuse its architecture
    write_json(tmp_path / "fedkd.json", values | {"eval_batch_size": 2})
    assert max(batch_sizes(load_classifier(tmp_path))) == 16
    with raises(ScenarioError, key="student.eval_batch_size", mentions="Unknown key"):
        check_model_specs(TeacherSpec(), ModelSpec(model="transformer", eval_batch_size=2))
