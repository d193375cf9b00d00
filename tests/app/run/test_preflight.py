"""A run reads and checks its data once, before it trains, writes or deletes anything."""

from unittest.mock import Mock

import numpy as np
import pytest

import fedkd
from fedkd.app.prepare import classifier_data
from fedkd.app.run.runner import run_scenario
from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.errors import ScenarioError
from fedkd.federation.releases.drawn_queries import Template
from tests.cache.tiny import TOPICS, tiny, write_data
from tests.errors import raises


class TrainingStartedError(Exception):
    pass


@pytest.fixture(autouse=True)
def _stop_before_training(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("fedkd.app.run.runner._simulate", Mock(side_effect=TrainingStartedError))


@pytest.mark.slow
def test_each_fit_prepares_once_and_warns_before_training(tmp_path, monkeypatch, capsys):
    build = Mock(wraps=classifier_data.build_federation)
    monkeypatch.setattr(classifier_data, "build_federation", build)
    sites = [write_data(tmp_path / f"{seed}.csv", seed) for seed in range(2)]
    options = {"text": "text", "group": False, "overrides": {"data.transfer.max_samples": 37}}
    for calls, fresh in enumerate([False, False, True], 1):
        with pytest.raises(TrainingStartedError):
            fedkd.fit(sites, "label", fresh=fresh, progress=False, **options)
        assert build.call_count == calls
        assert "37" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, TOPICS, {"algorithm": [{"name": "fd"}, {"rounds": 2}]}])
def test_run_has_the_warnings_of_check(changes, tmp_path):
    scenario = tiny(tmp_path, changes)
    warnings = []
    with pytest.raises(TrainingStartedError):
        run_scenario(scenario, on_warnings=warnings.append)
    assert warnings == [fedkd.plan(scenario).warnings]


def test_placeholders_repeat_a_few_rows_but_refuse_what_cannot_be_drawn():
    field = {"name": "x", "type": "number", "constraints": {"minimum": 0, "maximum": 1}}
    schema = DataSchema.from_dict({"fields": [field]})
    template = Template.of(TableRows.from_arrays({"x": np.empty(0)}, schema))
    rows = template.placeholders(1000)
    assert len(rows) == 1000
    assert 1 < len(np.unique(rows.numbers)) < 100
    with raises(ScenarioError, key="data.transfer.max_samples"):
        template.placeholders(10**8)
