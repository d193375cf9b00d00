"""Background loading changes no result, and embedding does not wait for each batch."""

import io
import multiprocessing
import os
import threading

import numpy as np
import pytest
import torch
from PIL import Image, JpegImagePlugin

from fedkd.data.types.image import Images
from fedkd.errors import DataError
from fedkd.models import prefetch
from fedkd.models.featurized import Subset
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.training import trainer
from fedkd.models.vision import classifier
from fedkd.models.vision.cnn import CNN
from tests.errors import raises

BATCHES = [np.array([index]) for index in range(9)]


@pytest.fixture
def use_workers(monkeypatch):
    """Return a function that makes all loading use ``count`` workers."""

    def use(count, daemon=False):
        monkeypatch.setattr(prefetch, "MIN_LOADING_SECONDS", 0)
        monkeypatch.setattr(prefetch, "num_workers", lambda: count)
        monkeypatch.setitem(multiprocessing.current_process()._config, "daemon", daemon)

    return use


def locate(batch):
    return np.array([batch[0], os.getpid(), threading.get_native_id()])


def test_fast_loading_starts_no_worker(monkeypatch):
    monkeypatch.setattr(prefetch, "num_workers", lambda: 2)
    monkeypatch.setattr(prefetch, "MIN_LOADING_SECONDS", 60)
    assert {row[2] for row in prefetch.load_batches(locate, BATCHES)} == {threading.get_native_id()}


@pytest.mark.slow
@pytest.mark.parametrize("daemon", [False, True])
def test_workers_keep_the_order_and_the_fields_of_errors(daemon, use_workers):
    def load(batch):
        if batch[0] == 7:
            raise DataError("Unreadable.", code="bad_array", value=7)
        return locate(batch)

    use_workers(2, daemon)
    before = set(multiprocessing.active_children())
    indices, _, threads = np.array(list(prefetch.load_batches(locate, BATCHES))).T
    assert indices.tolist() == list(range(9)) and threading.get_native_id() not in threads
    with raises(DataError, code="bad_array", value=7):
        list(prefetch.load_batches(load, BATCHES))
    abandoned = prefetch.load_batches(locate, BATCHES)
    next(abandoned)
    abandoned.close()
    assert set(multiprocessing.active_children()) <= before


@pytest.mark.slow
@pytest.mark.parametrize(("count", "daemon"), [(1, False), (3, False), (2, True)])
@pytest.mark.filterwarnings("ignore:This DataLoader will create")  # more workers than cores
def test_training_with_dropout_is_identical_with_any_workers(
    count, daemon, use_workers, monkeypatch
):
    images = Images.from_python(np.random.default_rng(0).integers(0, 256, (24, 8, 8, 3), "u1"), "x")
    config = CNN(channels=[2], max_steps=6, batch_size=5)
    decoded = []
    to_array = Images.to_array

    def record(self, shape):
        decoded.append(threading.get_native_id())
        return to_array(self, shape)

    def train():
        model = config.build(2, seed=0, public_inputs=images)
        model.module.insert(1, torch.nn.Dropout(0.5))
        inputs = Subset(model.featurize(images), np.arange(23, 3, -1))
        decoded.clear()
        trainer.fit(model, inputs, trainer.hard_label_loss(np.arange(20) % 2), config, seed=0)
        return trainer.predict_proba(model, inputs, 7)

    expected = train()
    use_workers(count, daemon)
    np.testing.assert_array_equal(train(), expected)
    monkeypatch.setattr(classifier, "MAX_DECODED_BYTES", 0)
    monkeypatch.setattr(Images, "to_array", record)
    np.testing.assert_array_equal(train(), expected)
    assert threading.get_native_id() not in decoded


@pytest.mark.parametrize(("limit", "copies"), [(100, 1), (8, 3)])
def test_rows_are_copied_to_the_host_in_chunks(limit, copies, monkeypatch):
    calls = []
    monkeypatch.setattr(prefetch, "MAX_PENDING_VALUES", limit)
    monkeypatch.setattr(torch.Tensor, "cpu", lambda tensor: calls.append(1) or tensor)
    values = torch.arange(18.0).view(9, 2).bfloat16()
    out = np.empty((9, 2), np.float32)
    prefetch.collect_rows(((batch, values[batch]) for batch in BATCHES[::-1]), out)
    assert out.tolist() == values.tolist() and len(calls) == copies


def test_large_rotated_jpeg_is_decoded_at_a_lower_resolution(monkeypatch):
    pixels = np.random.default_rng(0).integers(0, 256, (3, 4, 3), np.uint8)
    exif = Image.Exif()
    exif[0x0112] = 6  # rotated by 90 degrees
    Image.fromarray(pixels).resize((640, 480)).save(buffer := io.BytesIO(), "JPEG", exif=exif)
    images = Images.from_python([buffer.getvalue()], "x")
    assert images[0].size == (480, 640)
    expected = np.asarray(images[0].resize((24, 32)), int)
    sizes = []
    load = JpegImagePlugin.JpegImageFile.load
    monkeypatch.setattr(
        JpegImagePlugin.JpegImageFile, "load", lambda self: sizes.append(self.size) or load(self)
    )
    assert abs(images.to_array((32, 24, 3))[0] - expected).mean() < 2
    assert set(sizes) == {(160, 120)}


@pytest.mark.parametrize("is_cached", [False, True])
@pytest.mark.slow
def test_encoder_batch_tokens_set_the_batch_size_but_not_the_result(is_cached, tiny_bert, tmp_path):
    texts = ["good film", "bad film", "good", "bad"] * 2
    options = {
        "public_inputs": texts,
        "fit_inputs": texts,
        "cache_dir": tmp_path if is_cached else None,
    }
    expected = EncoderModel(name=tiny_bert).build(2, seed=0, **options).embed(texts)
    model = EncoderModel(name=tiny_bert, eval_batch_tokens=1).build(2, seed=0, **options)
    sizes = []
    network = model.encoder.network
    with network.register_forward_pre_hook(lambda _, x: sizes.append(len(x[0]["input_ids"]))):
        np.testing.assert_allclose(model.embed(texts), expected, atol=1e-5)
    assert set(sizes) == {1}
