"""Tests for the HTML report on topic models."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_json, write_json
from fedkd.app.report.topics.topic_page import load_student_topics, write_topic_report
from fedkd.results.seed_result import load_results
from tests.app.report.html_page import HOSTILE, Page
from tests.topics.fake_topic_run import write_topic_run

WriteRun = Callable[..., Path]


@pytest.fixture
def write_run(tmp_path: Path) -> WriteRun:
    """Return :func:`write_topic_run` bound to a temporary directory."""
    return partial(write_topic_run, tmp_path / "scenario" / "0123456789ab")


def render(folder: Path) -> str:
    return write_topic_report(folder).read_text(encoding="utf-8")


def test_report_is_self_contained_and_shows_results(write_run: WriteRun) -> None:
    html = render(write_run())
    page = Page(html)
    assert [r for r in page.resources if not r.startswith(("#", "data:"))] == []
    assert len(page.ids) == len(set(page.ids))
    assert html.count("<svg") == 2
    for text in ("distilled", "client-1", "1,234", "57,500", "2.0 kB", HOSTILE):
        assert text in page.text


def test_topics_are_sorted_by_coherence_and_show_best_match(write_run: WriteRun) -> None:
    html = render(write_run())
    assert html.index("rain snow sun") < html.index("cat dog owl")
    assert "<b>rain</b> fog mud" in html
    assert "<b>cat</b> pig hen" in html
    assert "0.80</span>" in html
    assert "a b c" not in html


def test_paired_differences_are_colored_by_direction(write_run: WriteRun) -> None:
    html = render(write_run())
    assert html.count('class="paired bad"') == 5
    assert 'class="paired good"' not in html
    summary = read_json(write_run() / "summary.json")
    assert summary["paired"]["methods"]["alone"]["npmi"]["mean"] == pytest.approx(-0.05)


def test_missing_results_render_as_placeholders(write_run: WriteRun) -> None:
    html = render(write_run(clients=0, seeds=1))
    assert 'class="absent"' in html
    assert ">–</td>" not in html  # A metric that no model has gets no column.
    assert "nan" not in Page(html).text
    assert html.count("<svg") == 0


def test_report_limits_number_of_clients_shown(write_run: WriteRun) -> None:
    html = render(write_run(clients=14, seeds=1))
    assert html.count("<th>client-") == 6
    assert html.count("<svg") == 12


def test_student_name_is_html_escaped(write_run: WriteRun) -> None:
    page = Page(render(write_run(seeds=1, student=HOSTILE)))
    assert page.tags.count("script") == 1 and HOSTILE in page.text


def test_headline_shows_student_npmi_teacher_npmi_and_upload_size(write_run: WriteRun) -> None:
    headline, teachers, leakage = re.findall(
        r'<p class="lead\b[^>]*>(.*?)</p>', render(write_run())
    )
    assert "distilled" in headline and "0.060 ± 0.015" in headline
    assert "−0.050" in teachers
    assert "2.0 kB" in leakage


def test_topics_with_undefined_coherence_sort_last(write_run: WriteRun) -> None:
    folder = write_run(seeds=1)
    topics = read_json(folder / "0" / "topics.json")
    write_json(
        folder / "0" / "topics.json", topics | {"npmi": topics["npmi"] | {"distilled": [None, 0]}}
    )
    student = load_student_topics(load_results(folder)[0], "distilled")
    assert student.order.tolist() == [1, 0]
    assert np.isnan(student.npmi[0])
