"""Fine-tuning with frozen lower layers, and the cache of their outputs."""

import numpy as np
import pytest
import torch
import transformers

from fedkd.cache.memory import bypass_memory_caches
from fedkd.data.samples import Samples
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import ModelError, ScenarioError
from fedkd.models import parse_model
from fedkd.models.architecture import has_same_architecture
from fedkd.models.determinism import fork_rng
from fedkd.models.hf import frozen_layers, transformer
from fedkd.models.hf.transformer import Transformer
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.spec import ModelSpec
from fedkd.models.training import trainer
from fedkd.models.training.anchored_teacher import AnchoredTask
from tests.errors import raises
from tests.models.conftest import LABELS, make, sentences

TEXTS, LABEL = sentences(24)
LOSS = trainer.hard_label_loss(LABEL)
WIDTH = 16


@pytest.fixture
def checkpoint(tiny_bert, tmp_path):
    def save(kind="bert"):
        tokenizer = transformers.AutoTokenizer.from_pretrained(tiny_bert)
        tokenizer.model_input_names = ["input_ids", "attention_mask", "token_type_ids"]
        sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "vocab_size": len(tokenizer)}
        config = transformers.AutoConfig.for_model(
            kind, num_hidden_layers=4, num_attention_heads=2, pad_token_id=0, **sizes
        )
        config.initializer_range = 0.5  # so that each layer changes the logits
        if kind == "deberta-v2":
            config.update({"relative_attention": True, "pos_att_type": ["p2c", "c2p"]})
            config.update({"conv_kernel_size": 3, "pooler_hidden_size": WIDTH})
        with fork_rng(0):
            transformers.AutoModel.from_config(config).save_pretrained(tmp_path / kind)
        tokenizer.save_pretrained(tmp_path / kind)
        return str(tmp_path / kind)

    return save


def train(name, **settings):
    """Return the classifier, its changed weights, and how many texts its first layer computed."""
    model = Transformer(name=name, max_steps=6, batch_size=8, **settings)
    built = make(model, TEXTS)
    before = {key: weight.clone() for key, weight in built.module.named_parameters()}
    sizes = []
    linear = next(m for m in built.module.modules() if isinstance(m, torch.nn.Linear))
    linear.register_forward_hook(lambda _, inputs, __: sizes.append(len(inputs[0])))
    trainer.fit(built, TEXTS, LOSS, model, seed=0)
    changed = {key for key, w in built.module.named_parameters() if not w.equal(before[key])}
    return built, changed, sum(sizes)


def trained_layers(changed):
    return {int(key.split(".")[3]) for key in changed if ".layer." in key}


@pytest.mark.parametrize(("count", "expected"), [(1, {1, 2, 3}), (3, {3}), (4, set())])
def test_frozen_layers_stay_as_they_are_and_read_each_text_once(checkpoint, count, expected):
    built, changed, num_computed = train(checkpoint(), frozen_layers=count)
    assert trained_layers(changed) == expected
    assert not any("embeddings" in key for key in changed)
    assert {"bert.pooler.dense.weight", "classifier.weight"} <= changed
    assert num_computed == len(TEXTS)
    assert all(weight.requires_grad for weight in built.module.parameters())


@pytest.mark.parametrize(
    ("settings", "inputs", "expected"),
    [
        ({}, TEXTS, (2, 3e-4)),
        ({"learning_rate": 0.1}, TEXTS, (2, 0.1)),
        ({"frozen_layers": 0}, TEXTS, (0, 1e-4)),
        ({}, TextPairs([(TEXTS[0], TEXTS[1])]), (0, 1e-4)),
    ],
)
def test_single_texts_freeze_half_and_triple_the_rate(
    checkpoint, monkeypatch, settings, inputs, expected
):
    monkeypatch.setattr(transformer, "BASE_HIDDEN_SIZE", 2 * WIDTH)
    model = Transformer(name=checkpoint(), **settings)
    built = make(model, inputs)
    for own, scale in ((model, 1), (model.for_refinement(), 0.3)):
        with own.freezing(built, None) as trained:
            layers = built.module.bert.encoder.layer
            count = sum(not layer.output.dense.weight.requires_grad for layer in layers)
        assert (count, trained.peak_learning_rate / scale) == pytest.approx(expected)


def test_zero_frozen_layers_trains_everything(checkpoint):
    built, changed, _ = train(checkpoint(), frozen_layers=0)
    assert changed >= {key for key, _ in built.module.named_parameters() if key.endswith("weight")}


@pytest.mark.slow
@pytest.mark.parametrize("kind", frozen_layers.LAYER_PATHS)
@pytest.mark.parametrize("is_cached", [True, False])
def test_logits_and_gradients_are_those_of_the_plain_network(checkpoint, kind, is_cached):
    model = Transformer(name=checkpoint(kind), frozen_layers=2)
    built = make(model, TEXTS)
    inputs = built.featurize([*TEXTS, "", TEXTS[0] * 3])
    batch = np.array([3, 24, 25, 3, 0])

    def logits_and_gradients():
        built.module.zero_grad()
        logits = built.logits(inputs, batch)
        logits.square().sum().backward()
        weights = built.module.named_parameters()
        return logits, {key: weight.grad for key, weight in weights if weight.grad is not None}

    expected, all_gradients = logits_and_gradients()
    with model.freezing(built, inputs if is_cached else None):
        logits, gradients = logits_and_gradients()
    torch.testing.assert_close(logits, expected, atol=1e-3, rtol=1e-3)
    assert 0.3 < len(gradients) / len(all_gradients) < 0.6
    for key, gradient in gradients.items():
        torch.testing.assert_close(gradient, all_gradients[key], atol=1e-2, rtol=1e-2)


def test_pairs_with_the_same_tokens_but_other_types_are_different_texts(checkpoint):
    model = Transformer(name=checkpoint(), frozen_layers=2)
    pairs = TextPairs([(TEXTS[0], TEXTS[1])] * 2)
    built = make(model, pairs)
    inputs = built.featurize(pairs)
    inputs.fields["token_type_ids"][1] = 1 - inputs.fields["token_type_ids"][0]
    expected = trainer.predict_logits(built, inputs)
    assert np.abs(expected[0] - expected[1]).max() > 0.01
    with model.freezing(built, inputs):
        np.testing.assert_allclose(trainer.predict_logits(built, inputs), expected, atol=1e-4)


@pytest.mark.parametrize("num_tokens", [0, 100])
def test_full_cache_only_costs_time(checkpoint, monkeypatch, num_tokens):
    settings = {"frozen_layers": 2, "eval_batch_tokens": 32}
    cached, _, fewest = train(checkpoint(), **settings)
    monkeypatch.setattr(frozen_layers, "MAX_CACHE_BYTES", 4 * WIDTH * num_tokens)
    built, _, num_computed = train(checkpoint(), **settings)
    assert num_computed > 2 * fewest
    probs = [trainer.predict_proba(classifier, TEXTS) for classifier in (built, cached)]
    np.testing.assert_allclose(*probs, atol=1e-3)


def test_deployed_client_with_dp_caches_nothing(checkpoint):
    with bypass_memory_caches():
        _, changed, num_computed = train(checkpoint(), frozen_layers=2)
    assert trained_layers(changed) == {2, 3}
    assert num_computed >= 4 * len(TEXTS)  # the probe, two epochs and the losses


def test_nothing_outlives_training_even_after_an_error(checkpoint):
    model = Transformer(name=checkpoint(), frozen_layers=2)
    built = make(model, TEXTS)
    attributes = [set(vars(layer)) for layer in built.module.modules()]
    with pytest.raises(ZeroDivisionError):
        trainer.fit(built, TEXTS, lambda *_: 1 / 0, model, seed=0)
    assert [set(vars(layer)) for layer in built.module.modules()] == attributes
    assert all(weight.requires_grad for weight in built.module.parameters())


def test_anchored_teacher_freezes_a_received_student(checkpoint, tmp_path):
    model = Transformer(name=checkpoint(), frozen_layers=3)
    make(model, TEXTS).save(tmp_path / "student", LABELS)
    student = load_classifier(tmp_path / "student")
    before = {key: weight.clone() for key, weight in student.module.named_parameters()}
    task = AnchoredTask(Texts(TEXTS[:12]), Samples.of(Texts(TEXTS[12:]), LABEL[12:]), 0.5, 0, 1.0)
    probs = task.teach_from_student(student, model)
    changed = {key for key, w in student.module.named_parameters() if not w.equal(before[key])}
    assert trained_layers(changed) == {3}
    np.testing.assert_allclose(probs, trainer.predict_proba(student, TEXTS[:12]), atol=1e-4)
    assert has_same_architecture(model, Transformer(name=model.name))


@pytest.mark.parametrize("kind", ["albert", "gpt2"])
@pytest.mark.slow
def test_model_with_other_layers_is_trained_whole(checkpoint, kind):
    name = checkpoint(kind)
    _, changed, _ = train(name)
    assert any("word_embeddings" in key or "wte" in key for key in changed)
    with raises(ModelError, key="model.frozen_layers", value=1):
        make(Transformer(name=name, frozen_layers=1), TEXTS)


def test_more_frozen_layers_than_the_checkpoint_has_are_refused(checkpoint):
    with raises(ModelError, key="model.frozen_layers", value=5):
        make(Transformer(name=checkpoint(), frozen_layers=5), TEXTS)


@pytest.mark.parametrize("settings", [{}, {"name": "any", "lora_rank": 2}])
def test_frozen_layers_need_full_fine_tuning(settings):
    with raises(ScenarioError, key="student.frozen_layers"):
        parse_model(ModelSpec(model="transformer", frozen_layers=1, **settings), "student")
