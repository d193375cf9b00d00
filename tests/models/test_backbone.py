"""Pretrained vision backbones, with Transformers' own preprocessing and pooling as the oracle."""

import numpy as np
import pytest
import torch

from fedkd.errors import ModelError
from fedkd.models.head import capture_inputs, output_layer
from fedkd.models.safe_load import architecture_hash, load_untrusted_weights, pack_weights
from fedkd.models.saved_classifier import load_classifier
from fedkd.models.training import trainer
from fedkd.models.vision.backbone import BackboneModel
from tests.errors import raises
from tests.models.tiny_backbone import IMAGES, PIXELS, Y_TRUE, save_checkpoint

PIXELS[1::2, ..., 0] += 150


@pytest.mark.parametrize("kind", ["resnet", "vit"])
def test_embeddings_match_the_input_of_the_checkpoints_own_head(kind, tmp_path):
    model, processor = save_checkpoint(tmp_path, kind)
    with torch.no_grad(), capture_inputs(output_layer(model)) as expected:
        model(**processor(list(IMAGES), return_tensors="pt"))
    built = BackboneModel(name=str(tmp_path)).build(2, seed=0, cache_dir=tmp_path / "cache")
    built.embed(IMAGES[[7, 3]])
    np.testing.assert_allclose(built.embed(IMAGES), expected[0], atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("fine_tune", [False, True])
def test_training_and_reloading(fine_tune, tmp_path):
    original = save_checkpoint(tmp_path / "base")[0].base_model
    settings = {"fine_tune": fine_tune, "max_steps": 30, "image_size": 8}
    config = BackboneModel(name=str(tmp_path / "base"), **settings)
    built = config.build(2, seed=0)
    trainer.fit(built, IMAGES, trainer.hard_label_loss(Y_TRUE), config, seed=0)
    trained = (built.module[0] if fine_tune else built.backbone).model
    assert (
        all(map(torch.equal, trained.parameters(), original.parameters(), strict=True)) != fine_tune
    )
    assert all(map(torch.equal, trained.buffers(), original.buffers(), strict=True))
    probs = trainer.predict_proba(built, IMAGES)
    assert (probs.argmax(axis=1) == Y_TRUE).all()
    built.save(folder := tmp_path / "saved", ["gray", "red"])
    np.testing.assert_allclose(trainer.predict_proba(load_classifier(folder), IMAGES), probs, 1e-5)


def test_replaced_backbone_and_text_model_are_refused(tiny_bert, tmp_path):
    save_checkpoint(tmp_path)
    BackboneModel(name=str(tmp_path)).build(2, seed=0).save(tmp_path / "saved", "ab")
    save_checkpoint(tmp_path, seed=1)
    with raises(ModelError, key="backbone"):
        load_classifier(tmp_path / "saved")
    with raises(ModelError, key="model.name", value=tiny_bert):
        BackboneModel(name=tiny_bert).check_files()


@pytest.mark.parametrize("fine_tune", [False, True])
def test_precision_and_batch_size_are_used_and_saved(fine_tune, tmp_path):
    save_checkpoint(tmp_path / "base", "vit")
    options = {"name": str(tmp_path / "base"), "fine_tune": fine_tune, "hidden_size": 4}
    cache = tmp_path / "cache"
    exact = trainer.predict_proba(
        BackboneModel(**options).build(2, seed=0, cache_dir=cache), IMAGES
    )
    config = BackboneModel(**options, dtype="bfloat16", eval_batch_size=5)
    config.build(2, seed=0).save(tmp_path / "saved", "ab")
    loaded = load_classifier(tmp_path / "saved", cache)
    calls = []
    backbone = loaded.module[0] if fine_tune else loaded.backbone
    with backbone.register_forward_pre_hook(
        lambda _, x: calls.append((len(x[0]), torch.is_autocast_enabled("cpu")))
    ):
        np.testing.assert_allclose(trainer.predict_proba(loaded, IMAGES), exact, atol=0.03)
    assert calls == [(5, True)] * 4


@pytest.mark.slow
@pytest.mark.parametrize("fine_tune", [False, True])
def test_client_rebuilds_a_student_on_its_own_copy_of_the_backbone(fine_tune, tmp_path):
    def config(machine):
        save_checkpoint(tmp_path / machine)
        name = str(tmp_path / machine)
        return BackboneModel(name=name, fine_tune=fine_tune, max_steps=3, learning_rate=0.1)

    first, sent, received = (tmp_path / name for name in ("first", "sent", "received"))
    settings = config("server")
    settings.build(2, seed=0).save(first, "ab")
    student = BackboneModel.load(first)  # as in a later round
    trainer.fit(student, IMAGES, trainer.hard_label_loss(Y_TRUE), settings, seed=0)
    student.save(sent, "ab")

    config("client").build(2, seed=1).save(received, "ab")
    assert architecture_hash(received) == architecture_hash(sent)
    load_untrusted_weights(received, pack_weights(sent), ())
    actual = trainer.predict_proba(BackboneModel.load(received), IMAGES)
    np.testing.assert_allclose(actual, trainer.predict_proba(student, IMAGES), atol=1e-6)

    other = config("other")
    save_checkpoint(other.name, seed=1)
    other.build(2, seed=1).save(tmp_path / "mismatch", "ab")
    assert architecture_hash(tmp_path / "mismatch") != architecture_hash(sent)
