"""Benchmarks time fairly, and agree with the published pages."""

import os
import re
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch

from benchmarks import pages
from benchmarks.evidence import read_results
from benchmarks.quality import growth, knot_paper
from benchmarks.speed import problems, report
from fedkd.app.scenario.load import load_scenario
from fedkd.methods import parse_methods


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


def test_speed_report_matches_the_committed_results():
    assert report.PAGE.read_text("utf-8") == report.render()


@pytest.mark.slow
def test_pages_and_plot_match_the_committed_results():
    hint = "Run `python -m benchmarks --render`."
    for page in pages.pages():
        text = page.read_text("utf-8")
        assert pages.render(text) == (text, {}), hint
    assert growth.plotted_hash(growth.EXPERIMENT.results()) in growth.PLOT.read_text("utf-8"), hint


def test_every_table_stands_once_apart_from_the_readme():
    texts = [page.read_text("utf-8") for page in pages.pages() if page.name != "README.md"]
    shown = re.findall(r"<!-- results:(\S+) -->", "".join(texts))
    tables = [name for experiment in pages.EXPERIMENTS.values() for name in experiment.tables]
    assert sorted([*shown, "headline"]) == sorted([*tables, "speed"])


@pytest.mark.parametrize("name", pages.EXPERIMENTS)
def test_committed_results_are_the_planned_runs_with_their_origin(name):
    experiment = pages.EXPERIMENTS[name]
    records = read_results(experiment.file)
    stored = [[record[field] for field in experiment.keys[0]] for record in records]
    assert sorted(stored) == sorted(list(key.values()) for key in experiment.keys)
    assert all(record["release"] and "machine" in record for record in records)


@pytest.mark.parametrize("task", knot_paper.TASKS)
def test_knot_paper_scenarios_have_every_scheme_and_none_of_our_corrections(task):
    scenario = load_scenario(f"knot-paper-{task}")
    listed = parse_methods(scenario.plan.listed_methods)
    assert sorted((method.name, method.weights) for method in listed) == sorted(
        (loss, scheme)
        for loss in ("knot", "cross-entropy")
        for scheme in ("uniform", "size", "norm", "bias")
    )
    assert {(method.calibration, method.aggregation) for method in listed} == {("none", None)}
    aggregation = scenario.plan.aggregation
    assert (aggregation.instance_weights, aggregation.prior_correction) == ("none", "none")
    assert not scenario.server.calibrates_students
