"""Fine-tuning defaults: the linear probe, learning rates, minimum steps and LoRA."""

import shutil

import numpy as np
import pytest
import torch
import transformers

from fedkd._utils.files import write_json
from fedkd.data.types.text import Texts
from fedkd.models.determinism import fork_rng
from fedkd.models.head import LinearProbe
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.open_set_model import fit_open_set, open_set_config, predict_odds
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.standalone import make_standalone
from fedkd.models.training import trainer
from fedkd.models.training.checkpoints import checkpointing, copy_weights
from fedkd.models.training.embeddings import last_layer
from fedkd.models.training.feature_hooks import FeatureDistillationWrapper
from fedkd.models.training.optimizer import Optimizer
from tests.logistic import logistic_regression
from tests.models.conftest import LABELS, make, sentences
from tests.models.training.interruptions import Killed, classifier, count_epochs

TEXTS, LABEL = sentences(100)
LOSS = trainer.hard_label_loss(LABEL)


@pytest.fixture
def encoder(tiny_bert, tmp_path):
    folder = shutil.copytree(tiny_bert, tmp_path / "encoder")
    write_json(
        folder / "1_Pooling/config.json", {"embedding_dimension": 32, "pooling_mode": "mean"}
    )
    return str(folder)


def train(name, loss=LOSS, **settings):
    built = make(model := Transformer(name=name, **settings), TEXTS)
    return built, trainer.fit(built, TEXTS, loss, model, seed=0)


@pytest.mark.parametrize(
    "kind", ["distilbert", "mpnet", "modernbert", "albert", "camembert", "gpt2", "llama"]
)
@pytest.mark.slow
def test_lora_trains_any_architecture(kind, tiny_bert, tmp_path):
    tokenizer = transformers.AutoTokenizer.from_pretrained(tiny_bert)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "vocab_size": len(tokenizer)}
    config = transformers.AutoConfig.for_model(
        kind, num_hidden_layers=1, num_attention_heads=2, pad_token_id=0, **sizes
    )
    base = transformers.AutoModel.from_config(config)
    base.get_input_embeddings().weight.data.normal_()  # MPNet zeroes token 1, which is our [CLS]
    base.save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    built, _ = train(str(tmp_path), lora_rank=4, max_steps=2)
    trained = {name: p for name, p in built.module.named_parameters() if p.requires_grad}
    assert {bool(p.any()) for name, p in trained.items() if "lora_B" in name} == {True}
    others = {p for name, p in trained.items() if "lora" not in name}
    assert others == set(last_layer(built).parameters())
    built.save(tmp_path / "saved", LABELS)
    probs = [trainer.predict_proba(c, TEXTS) for c in (built, load_classifier(tmp_path / "saved"))]
    np.testing.assert_allclose(*probs, atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("lora_rank", [None, 2])
def test_sentence_encoder_starts_fitted_and_loads_without_fedkd(lora_rank, encoder, tmp_path):
    built, history = train(encoder, lora_rank=lora_rank, max_steps=2, gradient_checkpointing=True)
    assert history.head_fitted and history.val_loss[0] < np.log(3) - 0.1
    built.save(folder := tmp_path / "saved", LABELS)
    make_standalone(folder)
    code = (folder / "README.md").read_text().split("```python")[-1].split("```")[0]
    exec(code.replace("this folder", str(folder)).replace('["a text"]', repr(TEXTS)), scope := {})
    probs = trainer.predict_proba(built, TEXTS)
    np.testing.assert_allclose(
        trainer.predict_proba(load_classifier(folder), TEXTS), probs, atol=1e-5
    )
    # The saved pooling layer only nearly cancels its residual connection.
    np.testing.assert_allclose(scope["probabilities"].detach(), probs, atol=1e-3)


@pytest.mark.parametrize("bias", [True, False])
def test_probe_folds_into_the_layer(bias):
    layer, features = torch.nn.Linear(4, 3, bias), torch.arange(20.0).view(5, 4) ** 2
    (probe := LinearProbe(layer, features)).copy_to(layer)
    torch.testing.assert_close(layer(features), probe(features))


def test_probe_of_a_small_site_is_a_converged_logistic_regression(encoder):
    built = make(model := Transformer(name=encoder).for_client(len(TEXTS), 3), TEXTS)
    inputs = built.featurize(TEXTS)
    features = torch.from_numpy(trainer.layer_inputs(built, inputs, last_layer(built)))
    probe = LinearProbe(last_layer(built), features)
    scaled = (features - probe.mean) / probe.std / features.shape[1] ** 0.5
    expected = logistic_regression(C=6).fit(scaled, LABEL).predict_proba(scaled)
    trainer.fit_new_head(built, inputs, LOSS, model, seed=0)
    assert np.abs(trainer.predict_proba(built, TEXTS) - expected).mean() < 0.02


@pytest.mark.slow
def test_probe_of_a_small_site_does_not_memorize_noise(encoder, monkeypatch):
    def overconfidence(seed):
        built = make(model := Transformer(name=encoder).for_client(len(TEXTS), 3), TEXTS)
        loss = trainer.hard_label_loss(np.random.default_rng(seed).permutation(LABEL))
        trainer.fit_new_head(built, built.featurize(TEXTS), loss, model, seed=0)
        return trainer.predict_proba(built, TEXTS).max(axis=1).mean() - 1 / 3

    tuned = sum(map(overconfidence, range(5)))  # One held-out third can mislead by chance.
    monkeypatch.setattr(trainer, "PROBE_PENALTY_SCALES", (1,))
    assert tuned < 0.7 * sum(map(overconfidence, range(5)))


def test_probe_keeps_the_default_penalty_with_one_text_per_class(encoder, monkeypatch):
    texts, loss = TEXTS[:12], trainer.hard_label_loss(np.arange(12))
    model = Transformer(name=encoder).for_client(len(texts), 12)

    def fit_and_predict():
        built = model.build(12, seed=0, public_inputs=texts, fit_inputs=texts)
        with fork_rng(0):  # for the probe's initial weights
            trainer.fit_new_head(built, built.featurize(texts), loss, model, seed=0)
        return trainer.predict_proba(built, texts)

    probs = fit_and_predict()
    monkeypatch.setattr(trainer, "PROBE_PENALTY_SCALES", (1,))
    np.testing.assert_allclose(probs, fit_and_predict(), atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("losses", "best_epoch"),
    [
        pytest.param((1, 1.3, 1.2, 1.1, 0.9), 4, id="overtakes the probe late"),
        pytest.param((1, 1.3, 1.2, 1.005, 1.008), 3, id="nearly ties with it"),
        pytest.param((1, 1.4, 1.3, 1.2, 1.1), 0, id="stays clearly behind"),
        pytest.param((21, 21.4, 21.3, 21.2, 21.1), 0, id="also if the loss has an offset"),
        pytest.param((1, 1.1, 1.2, 1.3), 0, id="stops early if it only gets worse"),
    ],
)
def test_fine_tuning_is_judged_against_its_probe(losses, best_epoch, encoder):
    built = make(model := Transformer(name=encoder, epochs=4, batch_size=100), TEXTS)
    history = trainer.fit(built, TEXTS, LOSS, model, seed=0, val_loss_fn=iter(losses).__next__)
    assert (history.val_loss, history.best_epoch) == (losses, best_epoch)


@pytest.mark.slow
def test_probe_of_nearly_constant_features_survives_fine_tuning(tiny_bert):
    _, history = train(tiny_bert, max_steps=10)  # The first token of a random BERT hardly varies.
    assert history.val_loss[-1] < 1.5 * np.log(3)


def test_only_a_small_site_with_the_default_schedule_holds_nothing_out():
    def num_held_out(size, **settings):
        return len(trainer.validation_indices(size, Transformer(**settings).for_client(size, 3), 0))

    assert num_held_out(1000, name="a") == 0
    assert num_held_out(2000, name="a") == 100
    assert num_held_out(1000, name="a", validation_fraction=0.2) == 200
    assert num_held_out(1000) == 120


def test_fixed_schedule_warms_up(encoder, monkeypatch):
    rates = []
    monkeypatch.setattr(Optimizer, "step", lambda self: rates.append(self.state_dict()[0]))
    train(encoder, max_steps=10, learning_rate=18.0)
    assert rates == pytest.approx([9, 18, 16, 14, 12, 10, 8, 6, 4, 2])


def test_sentence_encoder_has_the_same_odds_frozen_or_fine_tuned(tiny_bert, tmp_path):
    from sentence_transformers import SentenceTransformer

    SentenceTransformer(tiny_bert).save(name := str(tmp_path), create_model_card=False)
    private, public = Texts(TEXTS[:40]), Texts(TEXTS[40:])

    def odds(teacher):
        config = open_set_config(teacher, public)
        model = fit_open_set(config, private, LABEL[:40], public, min_document_frequency=2, seed=0)
        return predict_odds(model, public)

    frozen = odds(EncoderModel(name=name, max_length=6))
    np.testing.assert_allclose(odds(Transformer(name=name, max_length=6)), frozen)
    assert open_set_config(Transformer(name=tiny_bert), public).model == "bow"
    write_json(tmp_path / "modules.json", [{"name": "0", "path": "", "type": "other.Module"}])
    assert open_set_config(Transformer(name=name), public).model == "bow"


@pytest.mark.slow
def test_head_is_fitted_after_hints_but_not_on_a_warm_start(encoder):
    built, hints = make(model := Transformer(name=encoder, max_steps=1), TEXTS), torch.nn.Module()
    hints.forward = lambda features, _: features[:, 0].square().mean()
    wrapper = FeatureDistillationWrapper(built, hints)
    trainer.fit(wrapper, TEXTS, wrapper.auxiliary_loss, model, seed=0)
    fitted = [trainer.fit(built, TEXTS, LOSS, model, seed=0).head_fitted for _ in range(2)]
    assert fitted == [True, False]


@pytest.mark.parametrize(("dim", "rate"), [(32, 5e-4), (128, 3e-4), (384, 1e-4), (768, 5e-5)])
def test_default_learning_rate_falls_with_the_checkpoints_width(dim, rate, tiny_bert, tmp_path):
    name = str(shutil.copytree(tiny_bert, tmp_path / "model"))
    transformers.DistilBertConfig(dim=dim).save_pretrained(name)
    assert Transformer(name=name).peak_learning_rate == pytest.approx(rate)
    assert Transformer(name=name, learning_rate=0.1).peak_learning_rate == 0.1
    assert Transformer(name=name, lora_rank=2).peak_learning_rate == 5e-4
    assert Transformer(hidden_size=dim).peak_learning_rate == 5e-4


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "rate"), [({}, 5e-4), ({"learning_rate": 5e-5}, 5e-5), ({"lora_rank": 2}, 5e-4)]
)
def test_first_adam_step_moves_each_part_by_its_rate(changes, rate, encoder, monkeypatch):
    settings = changes | {"max_steps": 1, "weight_decay": 0.0}
    built, _ = train(encoder, **settings)
    before, model = copy_weights(built.module), Transformer(name=encoder, **settings)
    monkeypatch.setattr("fedkd.models.hf.transformer.HEAD_LEARNING_RATE", 0.1)
    trainer.fit(built, TEXTS, LOSS, model, seed=0)
    moves = [
        float((p - before[name]).abs().max()) for name, p in copy_weights(built.module).items()
    ]
    assert [max(moves[:-2]), *moves[-2:]] == pytest.approx([rate, 0.1, 0.1], rel=0.02)


def test_probed_head_has_no_dropout_even_after_loading(tiny_bert, tmp_path):
    built = make(Transformer(name=tiny_bert), TEXTS)
    built.save(tmp_path, LABELS)
    for student in (built, load_classifier(tmp_path)):
        assert student.module.dropout.p == 0
        assert student.module.bert.embeddings.dropout.p == 0.1


def test_min_steps_outlast_epochs_and_patience(encoder):
    _, history = train(encoder, lambda x, _: 0 * x.sum(), epochs=1, patience=1, min_steps=13)
    assert len(history.val_loss) == 1 + 3 and not history.warnings  # six steps per epoch
    assert Transformer(name="a").required_steps(20) == 100
    assert Transformer(name="a", epochs=1).required_steps(20) == 0


@pytest.mark.parametrize(("last", "count"), [(0.5, 1), (0.999, 0), (1.5, 0)])
def test_warns_only_if_still_improving(last, count, encoder):
    model, evaluate = Transformer(name=encoder, epochs=2), [last, 1.0, 2.0].pop
    history = trainer.fit(make(model, TEXTS), TEXTS[:9], LOSS, model, seed=0, val_loss_fn=evaluate)
    assert len(history.warnings) == count


@pytest.mark.slow
def test_fine_tuning_resumes_exactly(encoder, tmp_path):
    model = Transformer(name=encoder, epochs=2, lora_rank=2)
    with count_epochs() as total:
        expected = classifier(model)
    with pytest.raises(Killed), count_epochs(len(total) - 1), checkpointing(tmp_path, str):
        classifier(model)
    with count_epochs() as epochs, checkpointing(tmp_path, str):
        torch.testing.assert_close(classifier(model), expected, rtol=0, atol=0)
    assert len(epochs) == 1
