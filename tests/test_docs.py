"""What the documents tell a reader to type works as it stands."""

from __future__ import annotations

import doctest
import os
import re
import shlex
import subprocess
import sys
import tomllib
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest
import typer

from benchmarks.run_tables import TABLE, TABLES, update_page
from docs.__main__ import WRITTEN
from fedkd._utils.files import read_json
from fedkd.cli.app import app
from fedkd.scenario.load import example_scenarios, parse_scenario
from tests.report.fake_run import write_fake_run
from tests.test_cli import fedkd

ROOT = Path(__file__).resolve().parents[1]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
WITH_EXAMPLES = [
    file.relative_to(ROOT).with_suffix("").as_posix().replace("/", ".")
    for file in sorted((ROOT / "fedkd").rglob("*.py"))
    if "\n>>> " in file.read_text(encoding="utf-8")
]
LEAST = {
    "name": "any",
    "data": {"source": "generated:moods"},
    "clients": {"count": 2},
    "method": [{"name": "knot"}],
}


def blocks(language: str) -> list[str]:
    """Return the fenced blocks of a language in all pages."""
    fence = re.compile(rf"^```{language}\n(.*?)^```", re.DOTALL | re.MULTILINE)
    return [block for page in PAGES for block in fence.findall(page.read_text(encoding="utf-8"))]


def page_text(name: str) -> str:
    return (ROOT / "docs" / f"{name}.md").read_text(encoding="utf-8")


def commands() -> list[str]:
    lines = (line for block in blocks("") for line in block.splitlines())
    return sorted({line for line in lines if re.match(r"(FEDKD_DATA=\S+ )?fedkd ", line)})


@pytest.mark.parametrize("line", commands())
def test_commands_in_the_documents_exist(line: str) -> None:
    words = shlex.split(line, comments=True)
    name, *rest = words[words.index("fedkd") :]
    command = typer.main.get_command(app)
    while hasattr(command, "commands"):
        name, *rest = rest
        command = command.commands[name]
    command.make_context(name, rest)


@pytest.mark.parametrize("block", blocks("toml"))
def test_tables_in_the_documents_are_scenarios(block: str) -> None:
    parse_scenario(LEAST | tomllib.loads(block))


@pytest.mark.parametrize("page", WRITTEN)
def test_written_pages_are_up_to_date(page: ModuleType) -> None:
    fresh = page.PAGE.read_text(encoding="utf-8") == page.render()
    assert fresh, f"{page.PAGE.name} is stale: run `python -m docs` and commit what it writes"


def test_site_is_built_without_a_warning_and_fetches_nothing(tmp_path: Path) -> None:
    build = [sys.executable, "-m", "mkdocs", "build", "--strict", "--quiet", "-d", str(tmp_path)]
    quiet = os.environ | {"NO_MKDOCS_2_WARNING": "1"}
    done = subprocess.run(build, cwd=ROOT, env=quiet, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    fetched = re.compile(
        r"""<(?:script|img|iframe|link rel="?stylesheet"?)[^>]*(?:src|href)="?http"""
    )
    assert not [
        page for page in tmp_path.rglob("*.html") if fetched.search(page.read_text("utf-8"))
    ]


def run_python(snippet: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Run a snippet; a comment behind a ``print`` says what it prints."""
    exec(compile(snippet, "a snippet of the documents", "exec"), {})
    shown = re.findall(r"^print\(.*\)  # (.*)$", snippet, re.MULTILINE)
    printed = capsys.readouterr().out.splitlines()
    assert shown == printed[len(printed) - len(shown) :]


@pytest.mark.parametrize("name", ["transport", "merging-topics"])
def test_functions_that_stand_alone_do_what_their_page_shows(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (snippet,) = re.findall(r"^```python\n(.*?)^```", page_text(name), re.S | re.M)
    run_python(snippet, capsys)


@pytest.mark.slow
def test_tutorials_run_as_they_stand(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """One after the other, as a reader would; the second goes on with the first one's run."""
    monkeypatch.chdir(tmp_path)
    fence = re.compile(r'^```(\w*)(?: title="([^"]+)")?\n(.*?)^```', re.S | re.M)
    for page in ("own-data", "private-run"):
        for language, title, text in fence.findall(page_text(page)):
            if title:
                with Path(title.removeprefix("at the end of ")).open("a", encoding="utf-8") as file:
                    file.write(f"\n{text}")
            elif language == "python":
                run_python(text, capsys)
            for line in () if language else text.splitlines():
                done = fedkd(*shlex.split(line, comments=True)[1:], cwd=tmp_path)
                assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
    (summary,) = (read_json(file) for file in tmp_path.glob("runs/reviews/*/summary.json"))
    shown = {
        name: round(row["accuracy"]["mean"], 1)
        for name, row in (summary["baselines"] | summary["methods"]).items()
    }
    assert [shown[f"teacher/{shop}"] for shop in ("books", "phones", "shoes")] == [0.8] * 3
    assert [shown[name] for name in ("ensemble", "knot/mixture/size", "cross-entropy")] == [1.0] * 3


@pytest.mark.slow
def test_python_of_the_readme_gives_the_answer_that_it_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (snippet,) = re.findall(r"^```python\n(.*?)^```", PAGES[0].read_text("utf-8"), re.S | re.M)
    run_python(snippet, capsys)
    assert list(tmp_path.glob("runs/quickstart/*/report.html"))


def test_pages_name_other_pages_by_links() -> None:
    """mkdocs checks that those of the site lead somewhere, and this the others."""
    assert not re.findall(r"`docs/[\w/-]+\.md`", "".join(page.read_text("utf-8") for page in PAGES))
    links = re.findall(r"\]\(([^)#:]+)\)", "".join(page.read_text("utf-8") for page in PAGES[:2]))
    assert "docs/index.md" in links
    assert not [link for link in links if not (ROOT / link).exists()]


def test_every_scenario_that_a_document_names_exists() -> None:
    text = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    named = set(re.findall(r"scenarios/([a-z0-9-]+)\.toml", text))
    assert named <= set(example_scenarios())


@pytest.mark.parametrize("module", WITH_EXAMPLES)
def test_examples_in_docstrings_hold(module: str) -> None:
    assert doctest.testmod(import_module(module)).failed == 0


def test_files_that_a_document_names_exist() -> None:
    places = r"`((?:fedkd|clients|server|tests|docs|benchmarks)/[\w./]+\.\w+)`"
    text = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    assert not [name for name in re.findall(places, text) if not (ROOT / name).exists()]


def test_marked_tables_of_a_page_are_made_again_and_the_rest_stays(tmp_path: Path) -> None:
    write_fake_run(tmp_path / "stars" / "0123456789ab", seeds=(0, 1), rows=60)
    page = "# Stars\n\n<!-- scores stars -->\n\n| old |\n|---|\n| 0.1 |\n\nText.\n\n| other |\n"
    page += "\n<!-- scores absent -->\n\n| kept |\n"
    once = update_page(page, tmp_path)
    head, rows, tail = re.split(r"((?:^\|.*\n)+)", once, maxsplit=1, flags=re.MULTILINE)
    assert (head, tail) == (page.partition("| old |")[0], page.partition("0.1 |\n")[2])
    assert "| cross-entropy | 0." in rows
    assert update_page(once, tmp_path) == once


def test_marks_above_tables_name_a_kind_of_table() -> None:
    text = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    assert {kind for _, kind, _ in TABLE.findall(text)} <= set(TABLES)
