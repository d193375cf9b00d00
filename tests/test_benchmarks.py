"""Benchmarks time fairly, resume, and agree with the published page."""

from __future__ import annotations

import os
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from benchmarks.quality import __main__ as command
from benchmarks.quality import (
    federated_topics,
    leakage,
    methods,
    privacy_units,
    pseudo_texts,
    synthetic,
    topic_paper,
)
from benchmarks.quality.suite import comparison, plots, tables
from benchmarks.quality.suite.papers import paper_runs
from benchmarks.quality.suite.runs import RESULTS, load_records
from benchmarks.speed import problems
from fedkd.app.scenario.load import parse_scenario
from fedkd.methods import parse_methods
from fedkd.topics.method import parse_topic_methods

RUNS = [*comparison.comparison_runs(), *paper_runs()]


def test_transport_benchmark_excludes_the_warmup_call(monkeypatch):
    with patch.dict(os.environ):  # the script sets thread limits on import
        transport = import_module("benchmarks.speed.transport")
    elapsed = []

    def jitted_solver(problem):
        durations = iter([60.0])

        def run():
            elapsed.append(next(durations, 0.125))
            return torch.ones(len(problem.logits)), problem.logits

        return run

    monkeypatch.setattr(problems, "time", SimpleNamespace(process_time=lambda: sum(elapsed)))
    monkeypatch.setattr(transport, "gemm_gflops", lambda *_: 1.0)
    monkeypatch.setattr(transport, "ours", jitted_solver)
    monkeypatch.setattr(transport, "public_loss", jitted_solver)
    monkeypatch.setattr(transport, "PEERS", {"peer": (jitted_solver, 1e9)})
    rows = transport.rows_of(problems.Case(8, 2, 1), repeats=3)
    assert {row["solver"]: row["milliseconds"] for row in rows} == dict.fromkeys(
        [transport.OURS, transport.PUBLIC, "peer"], 125
    )


def test_page_and_plots_match_the_committed_results():
    assert tables.PAGE.read_text("utf-8") == tables.render(), "Run `python -m benchmarks.quality`."
    for name in ("benchmark.svg", "communication.svg"):
        assert plots.results_hash() in (tables.PAGE.parent / "assets" / name).read_text("utf-8")


def test_page_without_public_data_matches_the_committed_results():
    assert synthetic.PAGE.read_text("utf-8") == synthetic.render() == pseudo_texts.render()


@pytest.mark.parametrize("page", methods.PAGES)
def test_method_pages_and_plots_match_the_committed_results(page):
    assert methods.page_file(page).read_text("utf-8") == methods.render(page)
    assert methods.plotted_hash(page) in (methods.DOCS / f"assets/{page}.svg").read_text("utf-8")


def test_leakage_page_matches_the_committed_results():
    assert leakage.PAGE.read_text("utf-8") == leakage.render()


def test_page_on_privacy_units_matches_the_committed_results():
    assert privacy_units.PAGE.read_text("utf-8") == privacy_units.render()


def test_topic_page_matches_the_committed_results():
    assert federated_topics.PAGE.read_text("utf-8") == federated_topics.render()
    assert topic_paper.PAGE.read_text("utf-8") == topic_paper.render()


def test_committed_results_are_exactly_those_of_the_benchmark():
    planned = {(r.experiment, r.setting, name, r.seed) for r in RUNS for name in r.methods}
    experiments = {run.experiment for run in RUNS}
    assert {(name, *key) for name in experiments for key in load_records(RESULTS, name)} == planned


def test_benchmark_scenarios_are_valid():
    for run in (run for run in RUNS if run.seed == 0):
        scenario = parse_scenario(run.scenario | {"name": run.experiment})
        (parse_topic_methods if scenario.topics else parse_methods)(scenario.method)


@pytest.mark.slow
def test_benchmark_resumes_and_reuses_the_tuned_learning_rate(tmp_path, monkeypatch):
    data = {
        "source": "generated:moods",
        "max_samples": 200,
        "transfer": {"from": "train", "max_samples": 20},
    }
    tiny = comparison.Dataset("Moods", data, {"model": "bow", "epochs": 1, "num_features": 256})
    groups = [{"baseline": [{"name": name, "num_rounds": 1}]} for name in ("fedavg", "fedprox")]
    monkeypatch.setattr(comparison, "DATASETS", {"moods": tiny})
    monkeypatch.setattr(comparison, "GROUPS", groups)
    monkeypatch.chdir(tmp_path)
    arguments = ["--results", "out", "--experiment", "moods", "--setting", "iid", "--seed", "0"]
    with patch.object(command, "measure", wraps=command.measure) as measure:
        command.main([*arguments, "--method", "FedAvg"])
        command.main(arguments)
    assert [call.args[0].methods for call in measure.mock_calls] == [("fedavg",), ("fedprox",)]
    fedavg, fedprox = load_records(tmp_path / "out", "moods").values()
    assert len(fedavg["trials"]) > len(fedprox["trials"]) == 1
    assert fedavg["learning_rate"] == fedprox["learning_rate"]
