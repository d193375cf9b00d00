"""Tests of the HTML report: content, escaping and handling of missing data."""

from __future__ import annotations

import json
import re
from pathlib import Path

import matplotlib as mpl
import numpy as np
import pytest

from fedkd.app.report.charts.clients import draw_partition, project_labels
from fedkd.app.report.charts.svg import draw_svg
from fedkd.app.report.layout import write_page
from fedkd.app.report.page import write_report
from fedkd.app.report.parts import mark_code
from fedkd.app.report.summary_text import describe_outliers
from fedkd.results.formatting import format_model
from fedkd.results.seed_result import load_labels, load_predictions, load_results
from fedkd.transport.ground_cost import LabelSpace
from tests.app.report.fake_run import CONTROL, METHODS, write_fake_run
from tests.app.report.html_page import HOSTILE, Page

PLACEHOLDER = '<p class="absent">'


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
    assert PLACEHOLDER not in html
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


def test_report_is_deterministic(five_seeds: Path, html: str) -> None:
    assert write_report(five_seeds).read_text(encoding="utf-8") == html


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


def test_report_shows_placeholders_for_missing_data(tmp_path: Path) -> None:
    folder = write_fake_run(tmp_path / "config", seeds=(4,))
    for name in ("predictions.npz", "labels.json", "environment.json", "scenario.toml"):
        (folder / "4" / name).unlink()
    file = folder / "4" / "result.json"
    values = json.loads(file.read_text())
    for key in ("bytes", "seconds", "clients", "hashes", "baselines", "warnings"):
        del values[key]
    file.write_text(json.dumps(values))
    html = write_report(folder).read_text(encoding="utf-8")
    assert Page(html).tags.count("svg") == 0
    # Confusions, geometry, reliability, partition, runtime, scenario and environment.
    assert html.count(PLACEHOLDER) == 7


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
    assert html.count(PLACEHOLDER) == 2  # Confusions and reliability.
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
