"""The charts at the top of a report, and its list of warnings."""

import re
from dataclasses import replace

import numpy as np
import pytest

from fedkd.app.report.opening import learning_curve, opening_html
from fedkd.app.report.summary import summarize
from fedkd.errors import Notice
from fedkd.results.seed_result import load_results
from fedkd.results.seed_warnings import merge_warnings
from tests.app.report.fake_run import METHODS
from tests.app.report.html_page import Page


def test_curve_averages_seeds_that_stop_at_different_rounds(five_seeds):
    def with_rounds(result, scores):
        rounds = [{"students": {METHODS[0]: {"accuracy": s}}, "held_out_loss": 1} for s in scores]
        for index, record in enumerate(rounds):
            record.update(round=index, teachers="anchored" if index else "none")
            record.update(kept=scores[index] == max(scores))
        return replace(result, rounds=rounds)

    histories = [[0.2, 0.4, 0.1], [0.4, 0.6, 0.8, 0.7]]
    results = list(map(with_rounds, load_results(five_seeds)[:2], histories, strict=True))
    curve = learning_curve(results, summarize(results))
    assert curve.rounds == pytest.approx({0: 0.3, 1: 0.5, 2: 0.6, 3: 0.4})
    assert curve.last_kept == 2
    pooled = [result.baselines["centralized"]["accuracy"] for result in results]
    assert curve.pooled == pytest.approx(sum(pooled) / 2)


def test_opening_can_be_embedded_and_names_no_method(stored_run):
    results = load_results(stored_run)
    html = opening_html(results, summarize(results))
    page = Page(html)
    assert not page.ids and not page.resources and "script" not in page.tags
    assert not any(method in html for method in results[0].methods)
    style = re.search(r"<style>(.*)</style>", html, re.S)[1]
    selectors = re.findall(r"([^{}]+)\{", style)
    assert all(s.strip().startswith((".fedkd-opening", "@media")) for s in selectors)


@pytest.mark.parametrize(("metric", "choose"), [("accuracy", max), ("nll", min)])
def test_comparison_opens_with_every_method_and_names_the_best_first(five_seeds, metric, choose):
    results = load_results(five_seeds)
    summary = replace(summarize(results), table_metrics=(metric,), primary_metric=metric)
    means = {name: np.mean([r.methods[name][metric] for r in results]) for name in METHODS}
    html = opening_html(results, summary)
    sentence, chart = html.split('<p class="sentence">')[1].split("<figure>")[:2]
    first_number = re.search(r"(\d\.\d{3}) ±", sentence)[1]
    assert float(first_number) == pytest.approx(choose(means.values()), abs=6e-4)
    assert ("lower" in sentence) == (choose is min)
    bold_rows = re.findall(r'class="federated main".*?class="value">([\d.]+)', chart, re.S)
    assert list(map(float, bold_rows)) == pytest.approx(list(means.values()), abs=6e-4)


def test_warning_appears_once_although_its_numbers_differ_between_seeds():
    by_seed = {str(n): [Notice(f"{site}{n}", "rare") for site in "ab"] + ["c"] for n in range(3)}
    by_seed["2"].append(Notice("d", "other"))
    assert [line.split()[0] for line in merge_warnings(by_seed)] == ["a0", "b0", "c", "d"]
