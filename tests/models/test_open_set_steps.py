"""A teacher's ``max_steps`` limits its open-set model, even if that is another type of model."""

from unittest.mock import Mock

import numpy as np
import pytest

from fedkd.distillation.open_set import open_set_odds
from fedkd.models.training import trainer

SAMPLES = {
    "bow": ["red apple", "green pear"] * 10,
    "mlp": np.arange(40.0).reshape(20, 2),
    "cnn": np.random.default_rng(0).integers(0, 256, (20, 8, 8, 3), np.uint8),
}


@pytest.mark.parametrize("model", SAMPLES)
def test_max_steps_shortens_the_schedule_but_never_extends_it(model, monkeypatch):
    def steps(max_steps):
        teacher = {"model": model, "max_steps": max_steps}
        open_set_odds(SAMPLES[model], [0, 1] * 10, SAMPLES[model], teacher)
        return fit.call_args.args[3].max_steps

    monkeypatch.setattr(trainer, "fit", fit := Mock())
    assert steps(1) == 1 < steps(None) == steps(10**6)
