"""A step does the same work however many rounds are scheduled, and however many came before it."""

from __future__ import annotations

import numpy as np
import pytest

import fedkd
from clients import site
from fedkd.pipeline.client_model import ClientModel
from tests.runtime.toy import toy


def test_function_calls_of_a_round_do_not_grow(tmp_path):
    short, long = (
        fedkd.run(toy(tmp_path, "idle", rounds=rounds), {"clients.count": 2}).arrays["calls"]
        for rounds in (6, 2000)
    )
    assert long[-4:].min() < 1.02 * short[-4:].min()


@pytest.mark.parametrize("crash_in", ["write_array", "publish_model"])
def test_model_is_saved_once_per_step_and_survives_a_crash(tmp_path, monkeypatch, crash_in):
    def run(name):
        scenario = toy(tmp_path / name, "fd", rounds=3, epochs=1)
        return fedkd.run(scenario, {"clients.count": 2}).arrays["class_means"]

    def count(model, folder, save=ClientModel.save):
        saves.append(folder)
        save(model, folder)

    def crash_in_second_round(*arguments):
        if len(saves) == 3:
            monkeypatch.setattr(site, crash_in, original)
            raise KeyboardInterrupt
        original(*arguments)

    saves = []
    monkeypatch.setattr(ClientModel, "save", count)
    expected = run("whole")
    assert len(saves) == 2 * 3

    saves.clear()
    original = getattr(site, crash_in)
    monkeypatch.setattr(site, crash_in, crash_in_second_round)
    with pytest.raises(KeyboardInterrupt):
        run("crashed")
    assert np.array_equal(run("crashed"), expected)
