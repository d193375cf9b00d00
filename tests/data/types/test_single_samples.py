"""One sample in place of a batch is refused, and never read as several smaller samples."""

import numpy as np
import pytest
import torch
from torch import nn

import fedkd
from fedkd.errors import StructuredError
from tests.errors import raises

RNG = np.random.default_rng(0)
PROBS = np.tile(np.eye(2), (10, 1))
COLOR = RNG.integers(256, size=(20, 8, 8, 3), dtype=np.uint8)
GRAY = COLOR[..., 0]
CNN = {"model": "cnn", "max_steps": 1}
ROWS = RNG.normal(size=(20, 3))
TEXTS = ["good film", "bad film"] * 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("transfer", "student", "sample"),
    [
        (COLOR, CNN, COLOR[0]),
        (COLOR, CNN, torch.tensor(COLOR[0]).permute(2, 0, 1)),
        (GRAY, CNN, GRAY[0]),
        (GRAY, CNN, GRAY[0, ..., None]),
        (ROWS, None, ROWS[0]),
        (ROWS, None, ROWS[0].tolist()),
        (ROWS, nn.Linear(3, 2), ROWS[0]),
    ],
)
def test_one_image_or_row_is_refused(transfer, student, sample):
    model = fedkd.distill([PROBS], transfer, student, epochs=1)
    with raises(ValueError, key="inputs", code="single_sample"):
        model.predict(sample)
    assert model.predict([sample]).shape == (1,)


@pytest.mark.parametrize("transfer", [TEXTS, list(zip(TEXTS, TEXTS[::-1], strict=True))])
def test_one_text_or_pair_is_refused(transfer):
    model = fedkd.distill([PROBS], transfer)
    with pytest.raises(StructuredError):
        model.predict(transfer[0])
    assert model.predict(transfer[:1]).shape == (1,)


def test_three_grayscale_images_are_a_batch_for_a_grayscale_student():
    assert fedkd.distill([PROBS], GRAY, CNN).predict(GRAY[:3]).shape == (3,)
