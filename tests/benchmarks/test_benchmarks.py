"""Benchmarks time fairly, resume, and agree with the published page."""

from __future__ import annotations

import os
from importlib import import_module
from itertools import product
from types import SimpleNamespace
from unittest.mock import patch

import pandas as pd
import pytest
import torch

from benchmarks.evidence import REPORTS, read_results
from benchmarks.quality import (
    adversaries,
    federated_topics,
    fine_tuning,
    knot_paper,
    leakage,
    methods,
    papers,
    site_counts,
    statistic_attacks,
)
from benchmarks.quality.full import plots, runs, tables
from benchmarks.quality.full.records import RESULTS, Results
from benchmarks.quality.round_leakage import __main__ as round_leakage
from benchmarks.speed import problems, report
from benchmarks.suite import shapes, texts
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


def test_page_and_plots_match_the_committed_results():
    results = Results()
    hint = "Run `python -m benchmarks.quality.full --render`."
    for page in tables.PAGES:
        assert page.read_text("utf-8") == tables.render(page, results), hint
    for plot in plots.PLOTS:
        assert plots.plotted_hash(plot, results) in plot.file.read_text("utf-8"), hint


def test_every_shape_has_three_seeds_beside_each_control():
    results = Results()
    cells = [
        *product(tables.SHAPE_ROWS, tables.SHAPE_COLUMNS),
        *product(tables.TEXT_ROWS, tables.SHAPE_COLUMNS),
        *product(tables.SITE_COUNT_ROWS, tables.SITE_COUNT_COLUMNS),
        *product(tables.IMAGE_ROWS, tables.IMAGE_COLUMNS),
    ]
    cases = {*(f"{name}/equal" for name in shapes.SHAPES), *texts.CASES, *site_counts.CASES}
    assert {row.cases[0] for row, _ in cells} >= cases
    assert all(list(column.values(results, row)) == [0, 1, 2] for row, column in cells)


def test_every_site_count_and_its_controls_get_the_same_rows(tmp_path, monkeypatch):
    (tmp_path / "marathi_news").mkdir()
    rows = pd.DataFrame({"text": [f"text {n}" for n in range(60)], "label": [0, 1, 2] * 20})
    rows[:48].to_csv(tmp_path / "marathi_news" / "train.csv")
    rows[48:].to_csv(tmp_path / "marathi_news" / "test.csv")
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    for count in (3, 8):
        data = site_counts.split(f"marathi_news/{count}", seed=1)
        assert list(map(len, data.sites)) == [48 // count] * count
        (folder := tmp_path / str(count)).mkdir()
        pooled = site_counts.pool(data, 1, folder)
        by_site = pd.Series(pooled.train.text).groupby(list(pooled.train.domain))
        assert {frozenset(own) for _, own in by_site} == {frozenset(s.text) for s in data.sites}
        assert set(pooled.train.text) == set(rows.text[:48])
        assert set(pooled.test.text) == set(data.test.text) == set(rows.text[48:])


def test_speed_report_matches_the_committed_results():
    assert report.PAGE.read_text("utf-8") == report.render()


@pytest.mark.parametrize("page", methods.PAGES)
def test_method_pages_and_plots_match_the_committed_results(page):
    assert methods.page_file(page).read_text("utf-8") == methods.render(page)
    assert methods.plotted_hash(page) in (REPORTS / f"{page}.svg").read_text("utf-8")


def test_tables_of_the_knot_paper_match_the_committed_results():
    assert knot_paper.PAGE.read_text("utf-8") == knot_paper.render()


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


def test_readme_and_its_plot_match_the_committed_results_of_the_papers():
    assert papers.PAGE.read_text("utf-8") == papers.render()
    assert papers.plotted_hash() in papers.PLOT.read_text("utf-8")


def test_leakage_page_matches_the_committed_results():
    assert leakage.PAGE.read_text("utf-8") == leakage.render() == round_leakage.render()


def test_fine_tuning_page_matches_the_committed_results():
    assert fine_tuning.PAGE.read_text("utf-8") == fine_tuning.render()


def test_topic_page_matches_the_committed_results():
    assert federated_topics.PAGE.read_text("utf-8") == federated_topics.render()


@pytest.mark.parametrize("benchmark", [adversaries, statistic_attacks])
def test_attack_pages_match_the_committed_results(benchmark):
    assert benchmark.PAGE.read_text("utf-8") == benchmark.render()


def test_committed_results_are_planned_runs_without_duplicates():
    stored = [(record["case"], record["run"], record["seed"]) for record in read_results(RESULTS)]
    assert len(set(stored)) == len(stored) > 0
    assert set(stored) <= {(key["case"], key["run"], key["seed"]) for key in runs.planned_runs()}


def test_partial_results_show_their_seeds_and_are_paired():
    assert tables.format_mean({}) == "–"
    assert tables.format_mean({0: 0.5}) == "0.500 (1 seed)"
    assert tables.format_difference({0: 0.9, 1: 0.5}, {1: 0.25, 2: 0.0}) == "+0.250 (1 seed)"


def test_a_mean_over_cases_needs_every_case_in_a_seed(tmp_path):
    results = Results(tmp_path / "none.json")
    for case, seed, value in [("a", 0, 0.5), ("b", 0, 1.0), ("b", 1, 1.0)]:
        results.records.append({"case": case, "run": "x", "seed": seed, "student": {"nll": value}})
    assert results.by_seed(["a", "b"], "x", "student", "nll") == {0: 0.75}


@pytest.mark.parametrize(("accuracy", "num_rounds"), [(0.4, 1), (0.7, 2), (0.99, 3)])
def test_fedavg_is_charged_only_for_the_rounds_that_it_needs(accuracy, num_rounds):
    fedavg = {"accuracy_by_round": [0.5, 0.7, 0.9, 0.9], "num_rounds": 4, "up": 40, "down": 80}
    expected = {"num_rounds": num_rounds, "up": 10 * num_rounds, "down": 20 * num_rounds}
    assert tables.fedavg_cost(fedavg, accuracy) == expected
