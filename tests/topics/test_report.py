"""Tests for the HTML report on topic models."""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from fedkd._utils.files import read_json, write_json
from fedkd.app.report.topics.topic_page import write_topic_report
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
    for text in ("distilled", "best site alone", "rain snow sun", "0.875", "2.0 kB", HOSTILE):
        assert text in page.text


def test_paired_differences_are_colored_by_direction(write_run: WriteRun) -> None:
    html = render(write_run())
    assert 'class="paired bad"' in html
    assert 'class="paired good"' not in html
    summary = read_json(write_run() / "summary.json")
    assert summary["paired"]["methods"]["alone"]["npmi"]["mean"] == pytest.approx(-0.05)


def test_topics_without_coherence_are_still_shown(write_run: WriteRun) -> None:
    file = write_run(clients=0, seeds=1) / "0" / "result.json"
    result = read_json(file) | {"baselines": {}}
    for scores in result["methods"].values():
        scores |= {"npmi": None, "npmi_by_topic": [None, None]}
    write_json(file, result)
    text = Page(render(file.parents[1])).text
    assert "rain snow sun" in text and "nan" not in text and "None" not in text


def test_student_name_is_html_escaped(write_run: WriteRun) -> None:
    page = Page(render(write_run(seeds=1, student=HOSTILE)))
    assert page.tags.count("script") == 1 and HOSTILE in page.text


def test_report_without_sizes_leads_with_the_topics(write_run: WriteRun) -> None:
    html = render(write_run())
    headline, leakage = re.findall(r'<p class="lead\b[^>]*>(.*?)</p>', html)
    assert headline.index("cat dog owl") < headline.index("rain snow sun") and "%" not in headline
    assert "2.0 kB" in leakage
    assert all(score in Page(html).text for score in ("0.060", "0.006", "−0.050"))


def test_largest_topic_comes_first_and_keeps_its_number(write_run: WriteRun) -> None:
    file = write_run(seeds=1) / "0" / "result.json"
    result = read_json(file)
    result["methods"]["distilled"] |= {"size_by_topic": [10, 30], "topics": [[HOSTILE], ["rain"]]}
    write_json(file, result)
    html = render(file.parents[1])
    assert re.search(r'<p class="lead">.*rain.*75%.*25%', html)
    first_row = re.findall(r"<tbody>(.*?)</tr>", html, re.S)[0]
    assert re.sub("<.*?>", " ", first_row).split() == ["2", "rain", "30", "75.0%", "0.300"]
    assert Page(html).tags.count("script") == 1
