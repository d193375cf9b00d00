"""Interruptions and faults leave the topics unchanged.

``tests/algorithms/test_contract.py`` also interrupts every step, and runs both algorithms on Ray.
"""

import pytest

from fedkd.results.seed_result import read_result
from tests.end_to_end.small import PowerCutError, run
from tests.errors import events
from tests.topics.small_run import ALGORITHMS, DISTILLED, of_sites


@pytest.mark.slow
def test_run_that_stops_before_its_student_asks_no_teacher_again(tmp_path, monkeypatch):
    expected = read_result(run(of_sites(tmp_path / "whole", DISTILLED)))
    scenario = of_sites(tmp_path / "cut", DISTILLED)

    def cut(*_, **__):
        raise PowerCutError

    with monkeypatch.context() as patch, pytest.raises(PowerCutError):
        patch.setattr("fedkd.algorithms.topic_distillation.train_network", cut)
        run(scenario)
    monkeypatch.setattr("fedkd.algorithms.topic_distillation.train_alone", cut)
    resumed = read_result(run(scenario))
    assert (resumed.hashes, resumed.methods) == (expected.hashes, expected.methods)


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_injected_faults_do_not_change_the_topics(tmp_path, name):
    kinds = ["nan", "corrupt", "replay", "drop", "oversize"]
    faults = {"faults": {"rate": 0.3, "kinds": kinds}, "run.max_retries": 12}
    honest, faulty = (run(of_sites(tmp_path, ALGORITHMS[name], c)) for c in ({}, faults))
    assert events(faulty, event="unusable reply")
    assert read_result(faulty).hashes == read_result(honest).hashes
