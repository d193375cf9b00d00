"""Tests of the HTML report: content, escaping and handling of missing data."""

import json
import re
from pathlib import Path

import matplotlib as mpl
import numpy as np
import pytest
from sklearn.calibration import calibration_curve
from sklearn.metrics import precision_recall_curve, roc_curve

from fedkd._utils.files import read_json, write_json
from fedkd.app.report.charts.clients import draw_partition, project_labels
from fedkd.app.report.charts.html import Scale
from fedkd.app.report.charts.svg import draw_svg
from fedkd.app.report.layout import write_page
from fedkd.app.report.page import write_report
from fedkd.app.report.parts import mark_code
from fedkd.app.report.result_warnings import describe_outliers
from fedkd.app.report.sections.risk import ranking_curves, risk_groups
from fedkd.results.formatting import format_model
from fedkd.results.seed_result import load_labels, load_predictions, load_results
from fedkd.transport.ground_cost import LabelSpace
from tests.app.report.fake_audit import write_fake_audit
from tests.app.report.fake_run import CLIENTS, CONTROL, METHODS, write_fake_run
from tests.app.report.html_page import HOSTILE, Page


def headings(html: str) -> list[str]:
    return re.findall(r"<h2>(.*?)</h2>", html)


def columns(html: str) -> set[str]:
    return {title.split("\xa0")[0] for title in re.findall(r"<th[^>]*>([^<]+)</th>", html)}


@pytest.fixture(scope="module")
def html(five_seeds: Path) -> str:
    return write_report(five_seeds).read_text(encoding="utf-8")


def test_report_is_self_contained_with_valid_anchors(html: str) -> None:
    page = Page(html)
    prefixes = ("#", "data:image/png;base64,", "data:text/csv;")
    assert all(r.startswith(prefixes) for r in page.resources)
    assert not {"link", "iframe", "img", "object"} & set(page.tags)
    assert page.tags.count("script") == 1
    assert not re.search(r"@import|url\((?!#)", html)
    assert len(page.ids) == len(set(page.ids))
    targets = {r[1:] for r in page.resources if r.startswith("#")}
    targets |= set(re.findall(r"url\(#([^)]+)\)", html))
    assert targets <= set(page.ids)
    assert page.tags.count("svg") == 8


def test_report_includes_models_metrics_warnings_and_environment(
    html: str, five_seeds: Path
) -> None:
    text = Page(html).text
    result = json.loads((five_seeds / "0" / "result.json").read_text())
    for name in (
        *METHODS,
        CONTROL,
        *map(format_model, result["baselines"]),
        *result["clients"],
        *result["class_names"],
    ):
        assert name in text
    common, seed_specific = json.loads((five_seeds / "1" / "result.json").read_text())["warnings"]
    assert text.count(common) == 1
    assert re.search(rf"{re.escape(seed_specific)}[^<]*\b1\b", html)
    assert 'source = "amazon_stars"' in text
    assert "2.13.0" in text
    (outliers,) = describe_outliers(load_results(five_seeds))
    assert outliers.details == {"clients": ["dvd"]}
    assert outliers in text and "0.250" in outliers
    mean = np.mean(
        [
            json.loads((five_seeds / str(s) / "result.json").read_text())["methods"][
                "cross-entropy"
            ]["w1"]
            for s in range(5)
        ]
    )
    assert f"{mean:.3f} ± " in text


def test_report_shows_per_class_metrics(html: str, five_seeds: Path) -> None:
    files = [five_seeds / str(seed) / "result.json" for seed in range(5)]
    scores = [json.loads(file.read_text())["per_class"]["cross-entropy"] for file in files]
    recall, support = (
        np.mean([s["one star"][key] for s in scores]) for key in ("recall", "support")
    )
    precision, f1 = (np.mean([s["one star"][key] for s in scores]) for key in ("precision", "f1"))
    row = rf"one star\s*{precision:.3f}\s*{recall:.3f}\s*{f1:.3f}\s*{support:.0f}"
    assert re.search(row, Page(html).text)


def test_report_is_copied_to_parent_directory_without_temporary_files(
    five_seeds: Path, html: str
) -> None:
    assert (five_seeds.parent / "report.html").read_text(encoding="utf-8") == html
    assert not [f for f in five_seeds.iterdir() if f.name.startswith(".")]


def test_relative_links_are_rewritten_in_parent_copy_of_report(tmp_path: Path) -> None:
    links = (
        '<a href="run/report.html"><a href="#top"><a href="data:text/csv,1"><a href="https://x">'
    )
    page = write_page(tmp_path / "config", links)
    assert page.read_text(encoding="utf-8") == links
    parent_copy = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert parent_copy == links.replace("run/", "config/run/")


@pytest.mark.slow
def test_report_is_deterministic(five_seeds: Path, html: str) -> None:
    assert write_report(five_seeds).read_text(encoding="utf-8") == html


@pytest.mark.slow
def test_report_escapes_untrusted_names(tmp_path: Path) -> None:
    folder = write_fake_run(
        tmp_path / "config",
        seeds=(0, 1),
        scenario=HOSTILE,
        clients=(HOSTILE, "$x_1$ \" onload='y'"),
        labels=(HOSTILE, "a & b", "$5 to $9", "喜び"),
        methods=("cross-entropy", HOSTILE),
        rows=60,
    )
    html = write_report(folder).read_text(encoding="utf-8")
    page = Page(html)
    assert page.tags.count("script") == 1
    assert HOSTILE in page.text
    assert "$5 to $9" in page.text
    assert "喜び" in page.text


def test_report_leaves_out_the_sections_whose_data_is_missing(tmp_path: Path, html: str) -> None:
    folder = write_fake_run(tmp_path / "config", seeds=(4,))
    for name in ("predictions.npz", "labels.json", "environment.json", "scenario.toml"):
        (folder / "4" / name).unlink()
    file = folder / "4" / "result.json"
    values = json.loads(file.read_text())
    for key in ("bytes", "seconds", "clients", "hashes", "baselines", "warnings"):
        del values[key]
    file.write_text(json.dumps(values))
    reduced = write_report(folder).read_text(encoding="utf-8")
    assert Page(reduced).tags.count("svg") == 0
    lost = {
        "Confusions",
        "Ground cost",
        "Entropy-matched control",
        "Calibration",
        "Leaving unsure samples to a person",
        "Sites",
        "Runtime",
    }
    assert set(headings(html)) - set(headings(reduced)) == lost


def test_everything_below_the_first_table_is_folded(html: str) -> None:
    shown, *folded = html.split('<details class="section">')
    assert shown.count("<table") == len(headings(shown)) == 1
    assert [len(headings(section)) for section in folded] == [1] * (len(headings(html)) - 1)
    (outliers,) = re.findall(r"<li>The predictions of dvd.*?</li>", html)
    assert outliers in shown


@pytest.mark.slow
def test_privacy_violation_is_never_folded(tmp_path: Path) -> None:
    folder = write_fake_run(tmp_path / "config", seeds=(0,), rows=60)
    write_fake_audit(folder / "0", CLIENTS, 0.78)
    file = folder / "0" / "audit.json"
    write_json(file, read_json(file) | {"violations": ["dvd exceeds its ε"]})
    assert "dvd exceeds its ε" in write_report(folder).read_text("utf-8").partition("<details")[0]


def test_plain_run_shows_no_costs_epsilon_or_notes_on_other_rows(tmp_path: Path, html: str) -> None:
    folder = write_fake_run(tmp_path / "config", seeds=(0,), methods=METHODS[:1], rows=60)
    file = folder / "0" / "labels.json"
    write_json(file, read_json(file) | {"cost": (1 - np.eye(5)).tolist(), "coordinates": None})
    plain = write_report(folder).read_text(encoding="utf-8")
    assert "W1 to truth" in columns(html)
    assert not columns(plain) & {"W1 to truth", "ε", "Cost", "Transport solver"}
    text = Page(plain).text.lower()
    assert "“student-transfer-labels” is" in text
    assert not [word for word in ("client-models", "clients/", "ground cost", "∞") if word in text]


def test_risk_curves_match_scikit_learn() -> None:
    rng = np.random.default_rng(0)
    risk = rng.uniform(0.03, 0.6, 300).round(2)  # with ties
    is_event = rng.random(300) < risk
    roc, (recall, precision) = ranking_curves(is_event, risk)
    np.testing.assert_allclose(roc, roc_curve(is_event, risk, drop_intermediate=False)[:2])
    expected = precision_recall_curve(is_event, risk)[:2]
    np.testing.assert_allclose((precision[::-1], recall[::-1]), expected)
    expected = calibration_curve(is_event, risk, n_bins=7, strategy="quantile")
    np.testing.assert_allclose(risk_groups(is_event, risk, 7)[::-1], expected)


@pytest.mark.parametrize("values", [[0.93, 0.933], [-0.02, 0.07], [0], [11, 1900], [1e-5, 3e-5]])
@pytest.mark.parametrize("max_ticks", [3, 5, 6])
def test_axis_has_a_few_distinct_ticks_where_their_values_are(values, max_ticks) -> None:
    scale = Scale.covering(values, max_ticks)
    assert 2 <= len({text for _, text in scale.ticks}) == len(scale.ticks) <= 2 * max_ticks
    for position, text in scale.ticks:
        fraction = scale.fraction(float(text.replace("−", "-").replace(",", "")))
        assert 0.029 <= fraction <= 0.971
        assert float(position[:-1]) == pytest.approx(100 * fraction, abs=0.02)


@pytest.mark.slow
def test_report_skips_corrupt_predictions(tmp_path: Path) -> None:
    folder = write_fake_run(tmp_path / "config", seeds=(0, 1), rows=50)
    (folder / "0" / "predictions.npz").write_bytes(b"PK not a zip")
    actual = load_predictions(load_results(folder), "cross-entropy")
    assert actual is not None
    assert actual.probs.shape == (50, 5)
    assert actual.probs.sum(axis=1) == pytest.approx(1)
    np.savez(
        folder / "1" / "predictions.npz",
        **{"y_true": np.array([0, 9]), "probs/cross-entropy": np.eye(2)},
    )
    assert load_predictions(load_results(folder), "cross-entropy") is None
    html = write_report(folder).read_text(encoding="utf-8")
    assert "Confusions" not in headings(html)
    assert 'class="curve"' not in html


@pytest.mark.slow
def test_report_truncates_charts_with_many_clients_and_methods(tmp_path: Path) -> None:
    folder = write_fake_run(
        tmp_path / "config",
        seeds=(0,),
        clients=[f"client-{i}" for i in range(41)],
        labels=[f"label {i}" for i in range(31)],
        methods=("cross-entropy", *(f"variant-{i}" for i in range(11))),
        rows=300,
    )
    html = write_report(folder).read_text(encoding="utf-8")
    results = load_results(folder)
    partition = draw_partition(results[0], load_labels(results))
    assert sum(name.startswith("client-") for name, *_ in partition.rows) == 40
    assert "41" in partition.caption and partition.caption in Page(html).text
    assert html.count('class="curve"') == 12  # The teacher ensemble and 11 of the 12 methods.
    assert all(f'data-row="teacher/client-{i}"' in html for i in range(41))


def test_draw_svg_restores_rcparams_after_error() -> None:
    before = dict(mpl.rcParams)
    with pytest.raises(RuntimeError):
        draw_svg("x", "x", (2, 2), lambda figure: (_ for _ in ()).throw(RuntimeError()))
    assert dict(mpl.rcParams) == before


def test_label_projection_preserves_planar_distances() -> None:
    points = np.array([[0.0, 0.0], [3.0, 0.0], [0.0, 4.0], [3.0, 5.0]])
    cost = np.linalg.norm(points[:, None] - points[None], axis=-1)
    plane = project_labels(LabelSpace(("a", "b", "c", "d"), "matrix", cost, None))
    assert plane is not None
    actual = np.linalg.norm(plane[0][:, None] - plane[0][None], axis=-1)
    assert actual == pytest.approx(cost)
    assert "100" in plane[1]  # Explained variance in percent.


def test_label_projection_is_none_for_uniform_cost() -> None:
    assert project_labels(LabelSpace(("a", "b", "c"), "onehot", 1 - np.eye(3), None)) is None


def test_backticks_become_code_and_everything_stays_escaped() -> None:
    assert mark_code("<i> `a <b>` `") == "&lt;i&gt; <code>a &lt;b&gt;</code> `"
