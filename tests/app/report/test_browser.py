"""Chromium tests of all report pages at mobile and desktop widths, in light and dark mode."""

import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fedkd.app.report.page import write_report
from fedkd.app.report.topics.topic_page import write_topic_report
from tests.app.report.fake_audit import write_fake_audit
from tests.app.report.fake_run import METHODS, write_fake_run
from tests.app.sweep.fake_results import write_fake_page, write_fake_privacy_page
from tests.topics.fake_topic_run import write_topic_run

CHROMIUM = shutil.which("chromium")
BROWSER_ARGS = (  # Disable background network access.
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
)
LAYOUT_CHECKER = Path(__file__).with_name("measure_page.js").read_text(encoding="utf-8")
CLIENTS = ("books", "kitchen_and_housewares", "electronics-and-computers")
LABELS = tuple(f"reason_{index}_for_calling" for index in range(14))
pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="no chromium is on PATH")


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[object]:
    """Start a shared browser with a fresh profile."""
    playwright = pytest.importorskip("playwright.sync_api")
    is_root = hasattr(os, "geteuid") and os.geteuid() == 0
    with playwright.sync_playwright() as started:
        running = started.chromium.launch_persistent_context(
            tmp_path_factory.mktemp("profile"),
            executable_path=CHROMIUM,
            args=BROWSER_ARGS,
            chromium_sandbox=not is_root,  # Chromium cannot use its sandbox as root.
        )
        yield running
        running.close()


def open_page(browser, width: int):
    page = browser.new_page()
    page.set_viewport_size({"width": width, "height": 900})
    return page


def classification_page(folder: Path) -> Path:
    run = write_fake_run(folder, seeds=(0, 1), methods=METHODS[:3], rows=90)
    return write_report(run)


def audit_page(folder: Path) -> Path:
    methods = ("cross-entropy", "knot/sum/size", "entropy-matched/knot/sum/size")
    run = write_fake_run(
        folder, seeds=(0,), clients=CLIENTS, labels=LABELS, methods=methods, rows=400
    )
    write_fake_audit(run / "0", CLIENTS, 0.78)
    return write_report(run)


def topic_page(folder: Path) -> Path:
    return write_topic_report(write_topic_run(folder, clients=4))


def privacy_sweep_page(folder: Path) -> Path:
    return write_fake_privacy_page(folder, CLIENTS)


def grid_sweep_page(folder: Path) -> Path:
    scores = [[0.5 + 0.01 * index, 0.52 + 0.02 * index] for index in range(14)]
    return write_fake_page(folder, scores)


@pytest.mark.parametrize(
    "write_page",
    [
        classification_page,
        audit_page,
        topic_page,
        privacy_sweep_page,
        grid_sweep_page,
    ],
)
@pytest.mark.slow
def test_report_page_has_no_layout_contrast_or_console_errors(
    browser, write_page: Callable[[Path], Path], tmp_path: Path
) -> None:
    address = write_page(tmp_path / "scenario" / "0123456789ab").as_uri()
    for width in (1400, 390):
        page = open_page(browser, width)
        messages: list[str] = []
        page.on("console", lambda message, messages=messages: messages.append(message.text))
        page.on("pageerror", lambda error, messages=messages: messages.append(str(error)))
        page.goto(address)
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme)
            assert page.evaluate(LAYOUT_CHECKER) == [], f"{width} px, {scheme}"
        assert messages == []
        page.close()


@pytest.mark.slow
def test_html_report_layout_checker_detects_injected_defects(browser) -> None:
    page = open_page(browser, 390)
    page.set_content(
        '<p style="font-size:9px">tiny</p><p style="color:#999">pale</p>'
        '<p style="width:20px;overflow-wrap:anywhere">squeezed</p>'
        '<p style="position:absolute;top:300px">one</p><p style="position:absolute;top:302px">two'
        '</p><p style="width:900px">far</p>'
    )
    faults = " ".join(page.evaluate(LAYOUT_CHECKER))
    page.close()
    for fault in ('"tiny" is 9.0', '"pale" has', '"squeezed" is', '"one" covers', "scrolls"):
        assert fault in faults


@pytest.mark.slow
def test_report_supports_filtering_sorting_and_tooltips(browser, tmp_path: Path) -> None:
    page = open_page(browser, 1400)
    page.goto(classification_page(tmp_path / "scenario" / "0123456789ab").as_uri())
    for title in ("All models and metrics", "Scores by class", "Sites"):
        page.get_by_role("heading", name=title, exact=True).click()
    row = page.locator('.table tr[data-row="knot/sum/size"]').first
    page.locator(".choose summary").click()
    page.locator('.choose input[value="knot/sum/size"]').uncheck()
    assert not row.is_visible()
    page.locator('.choose input[value="knot/sum/size"]').check()
    assert row.is_visible()
    table = page.locator('.table:has([download="classes.csv"])').first
    table.locator("th").nth(2).click()
    scores = [float(text) for text in table.locator("td:nth-child(3)").all_inner_texts()]
    assert scores == sorted(scores, reverse=True)
    page.locator(".bar i").first.hover()
    assert "samples of one star" in page.locator("#tip").inner_text()
    page.close()
