"""The page about topic models shows what the seeds hold, escaped, and says what is missing."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import read_json, write_json
from fedkd.report.results import load_results
from fedkd.topics.report.page import load_student_topics, write_topic_report
from tests.report.html_page import HOSTILE, Page
from tests.topics.fake_topic_run import write_topic_run

WriteRun = Callable[..., Path]


@pytest.fixture
def write_run(tmp_path: Path) -> WriteRun:
    """Write the results of topic models, as :func:`write_topic_run` does."""
    return partial(write_topic_run, tmp_path / "scenario" / "0123456789ab")


def page_of(folder: Path) -> str:
    return write_topic_report(folder).read_text(encoding="utf-8")


def test_the_page_is_whole_and_loads_nothing(write_run: WriteRun) -> None:
    html = page_of(write_run())
    page = Page(html)
    assert [r for r in page.resources if not r.startswith(("#", "data:"))] == []
    assert len(page.ids) == len(set(page.ids))
    assert html.count("<svg") == 2
    for text in ("distilled", "client-1", "1,234", "57,500", "2.0 kB", HOSTILE):
        assert text in page.text


def test_topics_stand_beside_their_best_match_most_coherent_first(write_run: WriteRun) -> None:
    html = page_of(write_run())
    assert html.index("rain snow sun") < html.index("cat dog owl")
    assert "<b>rain</b> fog mud" in html
    assert "<b>cat</b> pig hen" in html
    assert "topic 1, 0.80" in html
    assert "a b c" not in html


def test_differences_are_paired_and_colored_by_the_better_end(write_run: WriteRun) -> None:
    html = page_of(write_run())
    assert html.count('<span class="paired bad" title="lower on 3, higher on 0 of 3 seeds">') == 5
    assert 'class="paired good"' not in html
    summary = read_json(write_run() / "summary.json")
    assert summary["paired"]["methods"]["alone"]["npmi"]["mean"] == pytest.approx(-0.05)


def test_what_is_missing_is_a_dash_or_said(write_run: WriteRun) -> None:
    html = page_of(write_run(clients=0, seeds=1))
    assert "The alignment is left out" in html
    assert ">–</td>" in html and "nan" not in Page(html).text
    assert html.count("<svg") == 0


def test_many_clients_are_cut_and_that_is_said(write_run: WriteRun) -> None:
    html = page_of(write_run(clients=14, seeds=1))
    assert "The first 6 of 14 clients" in html
    assert "The first 12 of 14 clients" in html


def test_names_cannot_become_markup(write_run: WriteRun) -> None:
    page = Page(page_of(write_run(seeds=1, student=HOSTILE)))
    assert page.tags.count("script") == 1 and HOSTILE in page.text


def test_the_lead_sets_the_student_beside_the_clients_own_models(write_run: WriteRun) -> None:
    text = Page(page_of(write_run())).text
    assert "The topics of distilled reach an NPMI of 0.060 ± 0.015 over 3 seeds" in text
    assert "the clients’ own models reach −0.050 on average and −0.050 at best" in text
    assert "2.0 kB left the clients, and no ledger tells" in text


def test_topics_without_coherence_come_last(write_run: WriteRun) -> None:
    folder = write_run(seeds=1)
    topics = read_json(folder / "0" / "topics.json")
    write_json(
        folder / "0" / "topics.json", topics | {"npmi": topics["npmi"] | {"distilled": [None, 0]}}
    )
    student = load_student_topics(load_results(folder)[0], "distilled")
    assert student.order.tolist() == [1, 0]
    assert np.isnan(student.npmi[0])
