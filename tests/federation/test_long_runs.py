"""A step does the same work however many rounds are scheduled, and however many came before it."""

from unittest.mock import Mock

import numpy as np
import pytest

import fedkd
from clients import site
from fedkd._utils.files import write_text
from fedkd.errors import LedgerError
from fedkd.federation.privacy import ledger
from fedkd.pipeline.client_model import ClientModel
from tests.errors import raises
from tests.federation.toy import toy

pytestmark = pytest.mark.usefixtures("small_clusters")

SECURE = {"clients.count": 3, "privacy.secure_aggregation": True}


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"clients.count": 2}, SECURE])
def test_function_calls_of_a_round_do_not_grow(tmp_path, options):
    short, long = (
        fedkd.run(toy(tmp_path, "idle", rounds=rounds), options).arrays["calls"]
        for rounds in (6, 2000)
    )
    assert long.min() < 1.02 * short.min()


@pytest.mark.slow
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


def test_copied_ledger_is_only_parsed_again_if_its_beginning_has_changed(tmp_path, monkeypatch):
    writer = ledger.Ledger(tmp_path / "ledger.jsonl")
    reader = ledger.Ledger(tmp_path / "copy.jsonl")
    parse = Mock(wraps=ledger._parse)
    monkeypatch.setattr(ledger, "_parse", parse)
    for index in range(3):
        writer.append(ledger.metrics_entry("a", f"request-{index}", "step", [], b""))
        write_text(reader.path, writer.path.read_text())
        parse.reset_mock()
        assert reader.refresh().head == writer.head
        assert parse.call_count == 1
    write_text(reader.path, writer.path.read_text().replace("request-0", "request-9"))
    with raises(LedgerError, code="broken_chain", value=0):
        reader.refresh()
