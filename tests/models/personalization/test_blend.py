"""The intercept, the selection of the blend's weight, and the per-site comparison."""

import numpy as np
import pytest
from scipy.special import expit
from scipy.stats import norm

from fedkd.app.report.opening import site_gains
from fedkd.app.report.site_summary import summarize_sites
from fedkd.app.report.sites_text import describe_chance, format_sites, print_site, site_findings
from fedkd.app.report.verdict import site_headline
from fedkd.metrics.site_scores import compare_on_site
from fedkd.models.personalization.blend import assign_folds, fit_blend, fit_intercept

RNG = np.random.default_rng(0)
SIGNAL, NOISE, OTHER_NOISE = RNG.normal(0, 1.5, (3, 3000))
Y = (RNG.random(3000) < expit(SIGNAL - 1)).astype(np.int64)


def probs(logits: np.ndarray) -> np.ndarray:
    return np.column_stack([expit(-logits), expit(logits)])


def entry(size: int = 3000, y_true: np.ndarray = Y, **logits: np.ndarray) -> dict:
    models = {name: probs(values[:size]) for name, values in logits.items()}
    return vars(compare_on_site(models, y_true[:size], positive=1)) | {"weight": 0.5}


def test_intercept_recovers_a_shifted_base_rate():
    blend = fit_blend(probs(SIGNAL + 1), Y)
    assert blend.intercept[1] - blend.intercept[0] == pytest.approx(-2, abs=0.1)
    assert blend.apply(probs(SIGNAL + 1))[:, 1].mean() == pytest.approx(Y.mean(), abs=1e-3)


@pytest.mark.parametrize("shift", [0, 1, 3])
def test_intercept_is_the_posterior_mean_by_numerical_integration(shift):
    logits, y_true = SIGNAL[:100] - 1 + shift, Y[:100]
    offsets = np.linspace(-8, 8, 801)  # the difference of two intercepts
    likelihood = expit((2 * y_true - 1) * (logits + offsets[:, None])).prod(axis=1)
    prior = sum(norm.pdf(offsets, scale=2**0.5 * scale) * 0.02 / 4 for scale in (0.5, 2))
    prior[400] += 0.5
    expected = np.average(offsets, weights=prior * likelihood)
    assert np.diff(fit_intercept(probs(logits), y_true)) == pytest.approx([expected], abs=0.04)


def test_small_sites_that_are_alike_keep_the_student():
    rng = np.random.default_rng(0)
    divergences = []
    for student in rng.dirichlet(np.ones(10), (20, 50)):
        y_true = rng.multinomial(1, student).argmax(axis=1)
        personalized = fit_blend(student, y_true).apply(student)
        divergences.append((student * np.log(student / personalized)).sum(axis=1).mean())
    assert np.mean(divergences) < 0.01  # A fixed, wide prior loses about 0.09.


@pytest.mark.parametrize(("size", "weight"), [(50, 0), (1000, 0.25)])
def test_own_model_needs_evidence_and_not_just_a_lower_loss(size, weight):
    # Each fold has 60% positives in one group and 40% in the other. Only the own model sees that.
    y_true = np.resize([1, 1, 1, 0, 0, 0, 0, 0, 1, 1], size)
    own = probs(np.resize(np.repeat([1.6, -1.6], 5), size))
    folds = np.arange(size) // 10 % 5
    assert fit_blend(np.full((size, 2), 0.5), y_true, own, folds).weight == weight


@pytest.mark.parametrize(
    ("student", "own", "weight"),
    [(SIGNAL, NOISE, 0), (NOISE, SIGNAL, 1), (SIGNAL + NOISE, SIGNAL - NOISE, 0.5)],
)
def test_weight_goes_to_the_better_model(student, own, weight):
    out_of_fold = probs(own - 1)
    out_of_fold[2000:] = np.nan
    assert fit_blend(probs(student), Y, out_of_fold).weight == weight


def test_student_that_memorized_the_site_does_not_displace_the_own_model():
    memorized, own = probs(20 * (Y - 0.5)), probs(SIGNAL)
    assert fit_blend(memorized, Y, own).weight == 0
    assert fit_blend(memorized, Y, own, min_weight=0.25).weight == 0.25
    assert fit_blend(memorized, Y, np.full_like(own, np.nan), min_weight=0.25).weight == 0


def test_too_few_samples_leave_the_student_unchanged_and_one_class_stays_finite():
    student = probs(SIGNAL[:30])
    assert np.array_equal(fit_blend(student[:19], Y[:19], student[:19]).apply(student), student)
    risks = fit_blend(student, np.zeros(30, np.int64)).apply(student)[:, 1]
    assert 0.005 < risks.mean() < 0.1


def test_folds_are_stratified_and_keep_groups_whole():
    assert np.ptp(np.bincount(assign_folds(Y)[Y == 1])) <= 1
    folds = assign_folds(Y, [str(index // 3) for index in range(3000)])
    assert not np.ptp(folds.reshape(-1, 3), axis=1).any() and len(set(folds)) == 5


def test_paired_interval_matches_the_standard_error_of_the_differences():
    result = entry(own=SIGNAL + NOISE / 2 - 1, student=SIGNAL - 1)
    differences = (expit(SIGNAL - 1) - Y) ** 2 - (expit(SIGNAL + NOISE / 2 - 1) - Y) ** 2
    expected = 1.96 * differences.std() / np.sqrt(3000)
    assert result["paired_errors"]["student"]["brier"] == pytest.approx(expected, rel=0.15)


@pytest.mark.parametrize("worse", ["own", "student"])
def test_gain_within_chance_is_unclear_whatever_its_sign(worse):
    models = dict.fromkeys(("own", "student", "personalized"), SIGNAL - 1)
    site = entry(**models | {worse: SIGNAL - 1 + NOISE / 2})
    site["paired_errors"]["student"]["brier"] = 1.0
    sites = summarize_sites([{"positive": 1, "clients": {"a": site}}], ["alive", "dead"])
    details = {notice.code: notice.details for notice in site_headline(sites)}
    assert details["site_gain"]["verdict"] == "unclear"
    assert sites.names("student", "unclear") == ["a"]


@pytest.mark.parametrize(("student", "is_chance"), [(0.01 * NOISE - 1, True), (SIGNAL - 1, False)])
def test_gain_of_a_student_that_ranks_at_chance_is_qualified(student, is_chance):
    site = entry(own=3 * NOISE, student=student, personalized=student)
    sites = summarize_sites([{"positive": 1, "clients": {"a": site}}], ["alive", "dead"])
    notices = (*site_headline(sites), *describe_chance(sites, "student"))
    details = {notice.code: notice.details for notice in notices}
    assert sites.names("student", "gains") == ["a"]
    assert ("site_chance_level" in details) == is_chance
    assert (details["site_gain"]["verdict"] == "gains") != is_chance


@pytest.mark.parametrize("target", [10 * Y + NOISE, None])
def test_continuous_target_is_judged_by_its_absolute_error(target, capsys):
    models = {"own": probs(NOISE), "student": probs(SIGNAL - 1), "personalized": probs(SIGNAL - 1)}
    site = vars(compare_on_site(models, Y, bin_values=[0, 10], target=target)) | {"weight": 0}
    sites = summarize_sites([{"positive": 1, "clients": {"a": site}}], ["low", "high"])
    truth = 10 * Y if target is None else target
    gains = np.abs(10 * expit(NOISE) - truth) - np.abs(10 * expit(SIGNAL - 1) - truth)
    gain = sites.mean.gain("personalized", sites.metric)
    assert (sites.event, gain.mean) == (None, pytest.approx(gains.mean()))
    assert gain.half_width == pytest.approx(1.96 * gains.std() / np.sqrt(3000), rel=0.15)
    print_site(sites)
    print(format_sites(sites))
    assert max(map(len, capsys.readouterr().out.splitlines())) <= 80


@pytest.mark.slow
def test_sites_without_gain_or_events_are_named_within_80_columns(capsys):
    good, poor = SIGNAL - 1, NOISE
    rare = (np.arange(3000) < 4) * 1
    same = {"own": good, "student": good + 2, "personalized": good}
    clients = {
        "a hospital with a very long name": entry(own=poor, student=good, personalized=good),
        "same": entry(**same),
        "worse": entry(own=good, student=poor, personalized=poor),
        "healthy": entry(y_true=0 * Y, **same),
        "rare": entry(y_true=rare, **same),
        "tiny": entry(15, np.arange(15) % 2, **same),
        "empty": entry(0, **same),
        "no model": entry(student=good, personalized=good),
    }
    sites = summarize_sites([{"positive": 1, "clients": clients}] * 2, ["alive", "dead"])
    verdicts = [row.verdict("personalized", "brier") for row in sites.rows]
    assert verdicts == ["gains", "no change", "loses", *["not estimable"] * 5]
    assert [row.name in sites.miscalibrated("student") for row in sites.rows[:2]] == [False, True]
    assert all(row.score("student", "auroc") is None for row in sites.rows[3:7])
    notices = {text.code: text for text in (*site_headline(sites), *site_findings(sites))}
    verdict = notices["site_gain"]
    assert [name for name in clients if f" {name}" in verdict.partition("±")[2]] == [
        "same",
        "worse",
        "healthy",
        "rare",
    ]
    gains = [row.gain("student", "brier").mean for row in sites.rows[:3]]
    assert f"{abs(np.mean(gains)):.4f}" in verdict and "3 of 8" in verdict
    drawn = [row.name for row in site_gains(sites).rows[:-1] if row.interval]
    assert drawn == list(clients)[:3]
    assert sites.names("student", "loses") == ["same", "worse", "healthy", "rare"]
    print(format_sites(sites))
    for name, site in clients.items():
        single = summarize_sites([{"positive": 1, "clients": {name: site}}], ["alive", "dead"])
        print_site(single)
        print(format_sites(single))
    output = capsys.readouterr().out
    assert max(map(len, output.splitlines())) <= 80 and "nan" not in output.lower()


def test_table_of_many_sites_keeps_those_that_gain_least():
    gains = entry(300, own=NOISE, student=SIGNAL - 1, personalized=SIGNAL - 1)
    loses = entry(300, own=SIGNAL - 1, student=NOISE, personalized=NOISE)
    clients = {f"site-{index}": gains for index in range(50)} | {"last": loses}
    sites = summarize_sites([{"positive": 1, "clients": clients}], ["alive", "dead"])
    lines = format_sites(sites).splitlines()
    assert lines[1].startswith("last") and len(lines) < 15
