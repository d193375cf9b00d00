"""The page is one whole, safe file that says what it lacks."""

from __future__ import annotations

import json
import re
from pathlib import Path

import matplotlib as mpl
import numpy as np
import pytest

from fedkd.report.charts.clients import project_labels
from fedkd.report.charts.svg import draw_svg
from fedkd.report.layout import write_page
from fedkd.report.page import write_report
from fedkd.report.results import LabelGeometry, load_predictions, load_results
from tests.report.fake_run import CONTROL, METHODS, write_fake_run
from tests.report.html_page import HOSTILE, Page


@pytest.fixture(scope="module")
def html(five_seeds: Path) -> str:
    return write_report(five_seeds).read_text(encoding="utf-8")


def test_page_is_whole_and_loads_nothing(html: str) -> None:
    page = Page(html)
    kinds = ("#", "data:image/png;base64,", "data:text/csv;")
    assert all(r.startswith(kinds) for r in page.resources)
    assert not {"link", "iframe", "img", "object"} & set(page.tags)
    assert page.tags.count("script") == 1
    assert not re.search(r"@import|url\((?!#)", html)
    assert len(page.ids) == len(set(page.ids))
    targets = {r[1:] for r in page.resources if r.startswith("#")}
    targets |= set(re.findall(r"url\(#([^)]+)\)", html))
    assert targets <= set(page.ids)
    assert page.tags.count("svg") == 8


def test_page_names_every_row_and_figure(html: str, five_seeds: Path) -> None:
    text = Page(html).text
    result = json.loads((five_seeds / "0" / "result.json").read_text())
    for name in (
        *METHODS,
        CONTROL,
        *result["baselines"],
        *result["clients"],
        *result["class_names"],
    ):
        assert name in text
    assert "left out" not in text.replace("were left out", "").replace("are left out.", "")
    assert "(seed 1)" in text
    assert 'source = "amazon_stars"' in text
    assert "2.13.0" in text
    assert "come from dvd (in 4 of 5 seeds; without it the mean answer moves by 0.250): an" in text
    mean = np.mean(
        [
            json.loads((five_seeds / str(s) / "result.json").read_text())["methods"][
                "cross-entropy"
            ]["w1"]
            for s in range(5)
        ]
    )
    assert f"{mean:.3f} ± " in text


def test_page_has_recall_and_support_of_every_label(html: str, five_seeds: Path) -> None:
    files = [five_seeds / str(seed) / "result.json" for seed in range(5)]
    scores = [json.loads(file.read_text())["per_class"]["cross-entropy"] for file in files]
    recall, rows = (np.mean([s["one star"][key] for s in scores]) for key in ("recall", "support"))
    precision, f1 = (np.mean([s["one star"][key] for s in scores]) for key in ("precision", "f1"))
    row = rf"one star\s*{precision:.3f}\s*{recall:.3f}\s*{f1:.3f}\s*{rows:.0f}"
    assert re.search(row, Page(html).text)


def test_page_tells_what_the_parts_of_an_epoch_take(html: str) -> None:
    assert re.search(r"cross-entropy\s*0.250\s*0.500\s*3.000\s*0.125", Page(html).text)


def test_report_is_copied_above_and_leaves_no_temporary_file(five_seeds: Path, html: str) -> None:
    assert (five_seeds.parent / "report.html").read_text(encoding="utf-8") == html
    assert not [f for f in five_seeds.iterdir() if f.name.startswith(".")]


def test_links_to_files_lead_there_from_both_copies(tmp_path: Path) -> None:
    links = (
        '<a href="run/report.html"><a href="#top"><a href="data:text/csv,1"><a href="https://x">'
    )
    page = write_page(tmp_path / "config", links)
    assert page.read_text(encoding="utf-8") == links
    above = (tmp_path / "report.html").read_text(encoding="utf-8")
    assert above == links.replace("run/", "config/run/")


def test_same_results_make_the_same_page(five_seeds: Path, html: str) -> None:
    assert write_report(five_seeds).read_text(encoding="utf-8") == html


def test_names_from_outside_cannot_become_markup(tmp_path: Path) -> None:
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


def test_what_is_missing_is_said(tmp_path: Path) -> None:
    folder = write_fake_run(tmp_path / "config", seeds=(4,))
    for name in ("predictions.npz", "labels.json", "environment.json", "scenario.toml"):
        (folder / "4" / name).unlink()
    file = folder / "4" / "result.json"
    values = json.loads(file.read_text())
    for key in ("bytes", "seconds", "clients", "hashes", "baselines", "warnings"):
        del values[key]
    file.write_text(json.dumps(values))
    page = Page(write_report(folder).read_text(encoding="utf-8"))
    assert page.tags.count("svg") == 0
    for lost in ("Reliability", "Confusions", "Label geometry", "partition", "Time"):
        assert re.search(rf"{lost}[^.]* (is|are) left out", page.text)


def test_broken_predictions_are_left_out_not_drawn(tmp_path: Path) -> None:
    folder = write_fake_run(tmp_path / "config", seeds=(0, 1), rows=50)
    (folder / "0" / "predictions.npz").write_bytes(b"PK not a zip")
    found = load_predictions(load_results(folder), "cross-entropy")
    assert found is not None
    assert found.probs.shape == (50, 5)
    assert found.probs.sum(axis=1) == pytest.approx(1)
    np.savez(
        folder / "1" / "predictions.npz",
        **{"y_true": np.array([0, 9]), "probs/cross-entropy": np.eye(2)},
    )
    assert load_predictions(load_results(folder), "cross-entropy") is None
    assert "Reliability is left out" in write_report(folder).read_text(encoding="utf-8")


@pytest.mark.slow
def test_many_clients_and_labels_still_make_a_page(tmp_path: Path) -> None:
    folder = write_fake_run(
        tmp_path / "config",
        seeds=(0,),
        clients=[f"client-{i}" for i in range(41)],
        labels=[f"label {i}" for i in range(31)],
        methods=("cross-entropy", *(f"variant-{i}" for i in range(11))),
        rows=300,
    )
    text = Page(write_report(folder).read_text(encoding="utf-8")).text
    assert "The 40 largest of 41" in text
    assert "The first 11 of 12 methods" in text
    assert "All 41 teachers" in text


def test_drawing_leaves_no_state_behind() -> None:
    before = dict(mpl.rcParams)
    with pytest.raises(RuntimeError):
        draw_svg("x", "x", (2, 2), lambda figure: (_ for _ in ()).throw(RuntimeError()))
    assert dict(mpl.rcParams) == before


def test_scaling_recovers_distances_of_a_plane() -> None:
    points = np.array([[0.0, 0.0], [3.0, 0.0], [0.0, 4.0], [3.0, 5.0]])
    cost = np.linalg.norm(points[:, None] - points[None], axis=-1)
    plane = project_labels(LabelGeometry(("a", "b", "c", "d"), "matrix", cost, None))
    assert plane is not None
    found = np.linalg.norm(plane.points[:, None] - plane.points[None], axis=-1)
    assert found == pytest.approx(cost)
    assert "100 %" in plane.origin


def test_equal_costs_are_no_map() -> None:
    assert project_labels(LabelGeometry(("a", "b", "c"), "onehot", 1 - np.eye(3), None)) is None
