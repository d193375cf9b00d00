"""The verdict and the warnings describe the shared student, at every site."""

import numpy as np
import pandas as pd
import pytest
from scipy.stats import binom

import fedkd
from fedkd.app.baselines import site_comparison
from fedkd.app.report.opening import site_gains
from fedkd.app.report.site_summary import significant_errors, summarize_sites
from fedkd.app.report.sites_text import format_sites, site_warnings
from fedkd.app.report.verdict import site_headline
from fedkd.federation.run_directory import RunDirectory
from fedkd.metrics.site_scores import compare_on_site, find_count_error, find_limitation
from fedkd.results.seed_result import SeedResult


def test_class_without_events_gets_the_binomial_p_value():
    error = find_count_error(np.tile([0.45, 0.45, 0.1], (100, 1)), np.arange(100) % 2)
    expected = {"label": 2, "expected": 0.1, "observed": 0, "p_value": 6 * binom.cdf(0, 100, 0.1)}
    assert error == pytest.approx(expected)


def test_small_error_is_tolerated_however_significant():
    assert find_count_error(np.tile([0.47, 0.53], (10**5, 1)), np.arange(10**5) % 2) is None


@pytest.mark.slow
@pytest.mark.parametrize(("num_classes", "visits"), [(2, 1), (10, 1), (2, 8)])
def test_calibrated_model_seldom_raises_an_alarm_at_any_site(num_classes, visits):
    rng = np.random.default_rng(0)
    people = np.repeat(np.arange(40), visits)

    def draw_site():
        probs = rng.dirichlet(np.full(num_classes, 20), 40)
        labels = rng.multinomial(1, probs).argmax(axis=1)
        return find_count_error(probs[people], labels[people], groups=people)

    runs = [significant_errors({str(k): draw_site() for k in range(15)}) for _ in range(200)]
    assert np.mean([bool(alarms) for alarms in runs]) <= 0.05


def test_personalization_does_not_hide_the_sites_where_the_student_loses(tmp_path):
    def site(labels):
        truth = np.eye(2)[labels]
        models = {"own": 0.8 * truth + 0.1, "student": 0 * truth + 0.5, "personalized": truth}
        return vars(compare_on_site(models, labels)) | {"weight": 0.5}

    labels = {"even": np.arange(60) % 2, "no events": np.zeros(60, int), "tiny": np.zeros(4, int)}
    sites = {"positive": 1, "clients": {name: site(values) for name, values in labels.items()}}
    result = SeedResult(RunDirectory(tmp_path), 0, {}, class_names=["no", "yes"], sites=sites)
    assert {notice.code: notice.details["sites"] for notice in site_warnings([result])} == {
        "sites_need_personalization": ["even", "no events"],
    }
    summary = summarize_sites([sites], result.class_names)
    assert site_headline(summary)[0].details["verdict"] == "loses"
    assert site_gains(summary).rows[0].interval.mean == pytest.approx(0.1**2 - 0.5**2)


@pytest.mark.parametrize(("confidence", "expected"), [(0.0, [["site"]]), (0.9, [])])
def test_site_is_named_if_only_its_personalized_model_loses(tmp_path, confidence, expected):
    labels = np.arange(60) % 2
    signs = np.eye(2)[labels] - 0.5
    models = {"own": 0.8, "student": 0.9, "personalized": confidence}
    site = compare_on_site({name: 0.5 + each * signs for name, each in models.items()}, labels)
    sites = {"positive": 1, "clients": {"site": vars(site) | {"weight": 0.5}}}
    result = SeedResult(RunDirectory(tmp_path), 0, {}, class_names=["no", "yes"], sites=sites)
    assert [notice.details["sites"] for notice in site_warnings([result])] == expected


def test_sites_that_are_too_small_for_an_interval_are_judged_together(tmp_path, monkeypatch):
    def site(size, confidence):
        """Return outcomes with a Brier score of 0.25 alone, and the student's ``confidence``."""
        labels = np.arange(size) % 2
        student = np.where(np.eye(2)[labels], confidence, 1 - confidence)
        models = {"own": np.full((size, 2), 0.5), "student": student, "personalized": student}
        return [models | {"label": labels, "group": np.empty(0), "weight": np.empty(0)}]

    outcomes = {"large": site(100, 0.6)} | {f"small-{n}": site(4, 0.9) for n in range(11)}
    outcomes["loser"] = site(4, 0.4)
    monkeypatch.setattr(site_comparison, "_read_outcomes", lambda _: outcomes)
    result = SeedResult(RunDirectory(tmp_path), 0, {"knot": {}}, class_names=["no", "yes"])
    sites = summarize_sites([site_comparison.compare_sites(result)], result.class_names)
    assert sites.num_averaged == 13 and len(sites.names("student", "not estimable")) == 12
    verdict = site_headline(sites)[0].details
    assert verdict["gain"] == pytest.approx(0.25 - (0.4**2 + 11 * 0.1**2 + 0.6**2) / 13)
    assert verdict["verdict"] == "gains"
    assert [line.split()[0] for line in format_sites(sites).splitlines()[1:3]] == ["loser", "large"]


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_fit_without_baselines_names_the_site_without_events(tmp_path):
    rng = np.random.default_rng(0)
    sites = {
        name: pd.DataFrame({"x": rng.normal(size=300), "ill": rng.random(300) < rate})
        for name, rate in {"spa": 0, "clinic": 0.4, "hospice": 0.8}.items()
    }
    overrides = {"run.baselines": False, "run.output_dir": str(tmp_path), "algorithm.rounds": 1}
    overrides |= {"data.transfer.max_samples": 100, "student.max_steps": 5, "teacher.max_steps": 5}
    result = fedkd.fit(sites, "ill", overrides=overrides)
    (warning,) = (w for w in result.warnings if getattr(w, "code", "") == "site_calibration")
    assert [name for name in sites if name in warning] == ["spa", "hospice"]
    for view in (" ".join(str(result).split()), result.report.read_text("utf-8")):
        assert warning in view


def test_personalized_model_is_not_recommended_where_it_loses_too(tmp_path):
    labels = np.arange(200) % 2
    truth = np.eye(2)[labels]
    student = np.tile([0.9, 0.1], (200, 1))
    clients = {}
    for name, personalized in {"north": student, "south": truth}.items():
        models = {"own": 0.8 * truth + 0.1, "student": student, "personalized": personalized}
        clients[name] = vars(compare_on_site(models, labels)) | {"weight": 0.5}
    sites = {"positive": 1, "clients": clients}
    result = SeedResult(RunDirectory(tmp_path), 0, {}, class_names=["no", "yes"], sites=sites)
    advice = [notice.split(". ")[-1] for notice in site_warnings([result])]
    assert [("north" in text, "south" in text) for text in advice] == [(False, True)]


def test_own_model_is_recommended_with_both_scores_however_small_its_lead(tmp_path):
    labels = np.arange(100) % 3
    mistakes = {"own": 10, "student": 80, "personalized": 11}
    models = {m: np.eye(3)[(labels + (np.arange(100) < n)) % 3] for m, n in mistakes.items()}
    sites = {"clients": {"north": vars(compare_on_site(models, labels)) | {"weight": 0.5}}}
    result = SeedResult(RunDirectory(tmp_path), 0, {}, class_names=list("abc"), sites=sites)
    assert summarize_sites([sites], "abc").names("personalized", "unclear") == ["north"]
    advice = site_warnings([result])[-1].split(". ")[-1]
    assert advice.index("own") < advice.index("personalized")
    assert advice.index("0.900") < advice.index("0.890")


def test_small_balanced_test_set_is_not_blamed_on_a_rare_class():
    assert "rare" not in find_limitation(np.repeat([0, 1], [4, 4]))
    assert "rare" in find_limitation(np.repeat([0, 1], [40, 4]))
