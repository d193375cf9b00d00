"""Check the documentation's examples, links and generated pages."""

import cProfile
import doctest
import re
import shlex
import tomllib
from importlib import import_module
from itertools import chain
from pathlib import Path
from types import ModuleType

import pytest
import typer
from sklearn.datasets import load_breast_cancer
from typer.testing import CliRunner

import fedkd
from docs import build, source_links
from docs.__main__ import GENERATORS
from fedkd._utils.files import read_json
from fedkd.app.cli.app import app
from fedkd.app.scenario.load import parse_scenario
from tests.manual import DOCS, page_text, python_blocks

ROOT = Path(__file__).resolve().parents[1]
EXAMPLES = ROOT / "examples"
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]
DOCTEST_MODULES = [
    file.relative_to(ROOT).with_suffix("").as_posix().replace("/", ".")
    for package in ("fedkd", "clients", "server")
    for file in sorted((ROOT / package).rglob("*.py"))
    if re.search(r"^\s*>>> (?!.*\+SKIP)", file.read_text(encoding="utf-8"), re.MULTILINE)
]
MINIMAL_SCENARIO = {
    "name": "any",
    "data": {"source": "generated:moods"},
    "clients": {"count": 2},
    "method": [{"name": "knot"}],
}


def code_blocks(language: str) -> list[str]:
    """Return the fenced code blocks with the given language tag from all pages."""
    fence = re.compile(r"^```(\w*)[^\n]*\n(.*?)^```", re.DOTALL | re.MULTILINE)
    matches = (match for page in PAGES for match in fence.findall(page.read_text("utf-8")))
    return [block for tag, block in matches if tag == language]


def commands() -> list[str]:
    lines = [line for block in code_blocks("") for line in block.splitlines()]
    lines += re.findall(r"`(fedkd [^`]+)`", PAGES[0].read_text("utf-8"))
    return sorted({line for line in lines if re.match(r"(FEDKD_DATA=\S+ )?fedkd ", line)})


@pytest.mark.parametrize("line", commands())
def test_documented_cli_commands_parse(line: str) -> None:
    words = shlex.split(line.partition(" > ")[0], comments=True)  # The shell redirects.
    name, *rest = words[words.index("fedkd") :]
    command = typer.main.get_command(app)
    while hasattr(command, "commands"):
        name, *rest = rest
        command = command.commands[name]
    command.make_context(name, rest)


@pytest.mark.parametrize("block", code_blocks("toml"))
def test_documented_toml_blocks_are_valid_scenarios(block: str) -> None:
    values = tomllib.loads(block)
    if "topics" in values or {"name": "topics"} in values.get("method", ()):
        values = {"topics": {}, "method": [{"name": "topics"}]} | values
    if "algorithm" not in values:  # It needs its plugin, and `tests/federation` runs that tutorial.
        parse_scenario(MINIMAL_SCENARIO | values)


@pytest.mark.parametrize("generator", GENERATORS)
def test_generated_docs_page_is_up_to_date(generator: ModuleType) -> None:
    up_to_date = generator.PAGE.read_text(encoding="utf-8") == generator.render()
    assert up_to_date, f"{generator.PAGE.name} is stale. Run `python -m docs`."


def test_changelog_stays_short() -> None:
    """If this fails, shorten the oldest releases to their privacy warnings. Git has the rest."""
    assert len((ROOT / "CHANGELOG.md").read_text("utf-8").split()) <= 4000


def test_release_files_have_the_same_version() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    assert fedkd.__version__ == version
    assert f"\nversion: {version}\n" in (ROOT / "CITATION.cff").read_text("utf-8")


@pytest.mark.slow
def test_site_builds_without_warnings_or_remote_assets(tmp_path: Path) -> None:
    site = build.build(tmp_path)
    for name in ("knot", "lelp", "topics"):  # all LaTeX was converted
        article = (site / "methods" / f"{name}.html").read_text("utf-8").split("article")[1]
        assert "<math" in article and not {"$", "\\"} & set(article)
    assert "run.num_workers" in (site / "changelog.html").read_text("utf-8")
    tour = (site / "architecture.html").read_text("utf-8")
    file, line = re.findall(r'href="(?:\./)?(source/[^"#]+)#(line-\d+)"', tour)[0]
    assert f'id="{line}"' in (site / file).read_text("utf-8")
    remote_asset = re.compile(
        r"""<(?:script|img|iframe|link rel="?stylesheet"?)[^>]*(?:src|href)="?http"""
    )
    assert not [
        page for page in site.rglob("*.html") if remote_asset.search(page.read_text("utf-8"))
    ]


def test_navigation_lists_every_page_once() -> None:
    sections = tomllib.loads(build.CONFIG.read_text("utf-8"))["project"]["nav"]
    entries = (entry for section in sections for entry in chain(*section.values()))
    listed = [page for entry in entries for page in entry.values()]
    pages = [page.relative_to(DOCS).as_posix() for page in DOCS.rglob("*.md")]
    assert sorted(listed) == sorted([*pages, "changelog.md"])


def run_python(snippet: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Run a snippet and check its output against the comments after its ``print`` calls."""
    exec(compile(snippet, "<documentation snippet>", "exec"), {})
    expected = re.findall(r"^print\(.*\)  # (.*)$", snippet, re.MULTILINE)
    printed = capsys.readouterr().out.splitlines()
    assert expected == printed[len(printed) - len(expected) :]


@pytest.mark.parametrize("name", ["serving"])
@pytest.mark.slow
def test_standalone_api_examples_print_documented_output(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    snippets = python_blocks(page_text(name))
    assert snippets
    run_python("\n".join(snippets), capsys)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.usefixtures("blank_charts")
def test_tutorials_run_and_reach_documented_accuracy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The privacy tutorial reuses the first tutorial's run, so both share one directory."""
    monkeypatch.chdir(tmp_path)
    fence = re.compile(r'^```(\w*)(?: title="([^"]+)")?\n(.*?)^```', re.S | re.M)
    for page in (page_text("train", "From the command line"), page_text("privacy")):
        for language, title, text in fence.findall(page):
            if title:
                with Path(title.removeprefix("Append to ")).open("a", encoding="utf-8") as file:
                    file.write(f"\n{text}")
            elif language == "python":
                run_python(text, capsys)
            for line in () if language else text.splitlines():
                arguments = shlex.split(line.replace("[0,1,2]", "[0,1]"), comments=True)[1:]
                result = CliRunner().invoke(app, arguments, catch_exceptions=False)
                assert result.exit_code == 0, f"{line}\n{result.output}"
    (summary,) = (read_json(file) for file in tmp_path.glob("runs/reviews/*/summary.json"))
    accuracy = {
        name: round(row["accuracy"]["mean"], 1)
        for name, row in (summary["baselines"] | summary["methods"]).items()
    }
    for name in ("generator-classifier", "centralized", "knot/mixture/size"):
        assert accuracy[name] == 1.0


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.usefixtures("blank_charts")
def test_quickstart_beats_the_clients_and_nears_pooled_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    result = fedkd.run("quickstart")
    rows = ("clients/local-only", "student", "centralized")
    alone, student, pooled = (result.metrics.loc[name] for name in rows)
    assert student.accuracy > max(alone.accuracy + 0.1, pooled.accuracy - 0.02)
    assert student.own_accuracy > alone.own_accuracy
    assert not result.warnings
    assert read_json(result.seeds[0].result)["contents"] == ["probabilities"]
    table = (ROOT / "benchmarks/results/quickstart.txt").read_text("utf-8")
    recorded = sorted(map(float, re.findall(r"^.*? (0\.\d{3})", table, re.M)))
    assert sorted(result.metrics.accuracy[list(rows)]) == pytest.approx(recorded, abs=0.02)
    (snippet,) = python_blocks(page_text("index"))
    run_python(snippet, capsys)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.usefixtures("blank_charts")
def test_generated_emotions_reach_their_recorded_accuracy(tmp_path: Path) -> None:
    result = fedkd.run("generated-emotions", {"run.output_dir": tmp_path})
    text = "The soup was burnt and everyone was furious."
    assert list(result.student.predict([text])) == ["anger"]
    summary = read_json(result.folder / "summary.json")
    scores = summary["methods"] | summary["baselines"]
    recorded = {
        "knot": 0.745,
        "entropy-matched/knot": 0.734,
        "cross-entropy": 0.734,
        "local-only": 0.366,
        "student-transfer-labels": 0.733,
        "centralized": 0.759,
    }
    for name, accuracy in recorded.items():
        assert scores[name]["accuracy"]["mean"] == pytest.approx(accuracy, abs=0.02)


def test_documented_quickstart_table_is_the_recorded_result() -> None:
    table = (ROOT / "benchmarks/results/quickstart.txt").read_text("utf-8")
    assert table in PAGES[0].read_text("utf-8") and table in page_text("index")


def test_links_to_functions_lead_to_their_definitions() -> None:
    links = list(source_links.LINK.finditer(page_text("architecture")))
    assert links
    for link in links:
        number = source_links.definition_line(link["file"], link["name"])
        line = (ROOT / link["file"]).read_text("utf-8").splitlines()[number - 1]
        assert re.match(rf" *(def|class) {link['name'].rpartition('.')[2]}\b", line)
    with pytest.raises(KeyError):
        source_links.definition_line("clients/gate.py", "Gate.open_gate")


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
def test_default_run_calls_the_functions_of_its_tour(tmp_path: Path) -> None:
    rows = load_breast_cancer(as_frame=True).frame.iloc[:, -4:]
    overrides = {"run.output_dir": str(tmp_path), "run.baselines": False, "student.max_steps": 5}
    overrides |= {"teacher.max_steps": 5}
    with cProfile.Profile() as profile:
        fedkd.fit([rows[::2], rows[1::2]], label="target", overrides=overrides, progress=False)
    codes = (entry.code for entry in profile.getstats() if not isinstance(entry.code, str))
    called = {(Path(code.co_filename), code.co_qualname) for code in codes}

    def named(text: str) -> set[tuple[Path, str]]:
        return {(ROOT / link["file"], link["name"]) for link in source_links.LINK.finditer(text)}

    _, tour, other_protocol, *_ = re.split(r"(?m)^##+ ", page_text("architecture"))
    assert named(tour) and not named(tour) - called
    assert (ROOT / "fedkd/algorithms/one_shot.py", "OneShot.run") in named(other_protocol) - called


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.usefixtures("blank_charts")
def test_training_and_results_guides_print_documented_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The second guide continues the first."""
    monkeypatch.chdir(tmp_path)
    text = page_text("train", "In Python") + page_text("train", "Updating a model")
    text += page_text("results")
    names: dict = {}
    for snippet in python_blocks(text):
        exec(snippet, names)
        printed = capsys.readouterr().out.splitlines()
        if expected := re.findall(r"^print\(.*\)  # (.*)$", snippet, re.M):
            assert printed == expected
    for model, scores in names["scores"].iterrows():
        (row,) = re.findall(rf"^{model} +(.*)$", text, re.M)
        assert list(scores) == pytest.approx([float(cell) for cell in row.split()], abs=0.025)


def test_page_references_are_links() -> None:
    assert not re.findall(r"`docs/[\w/-]+\.md`", "".join(page.read_text("utf-8") for page in PAGES))


def test_links_outside_the_site_lead_to_files() -> None:
    for page in (*ROOT.glob("*.md"), *ROOT.glob("benchmarks/**/*.md"), *EXAMPLES.rglob("*.md")):
        links = re.findall(r"\]\(([^)#:]+)[)#]", page.read_text("utf-8"))
        assert not [link for link in links if not (page.parent / link).exists()], page


def test_index_of_examples_lists_every_example() -> None:
    index = (EXAMPLES / "README.md").read_text("utf-8")
    files = (*EXAMPLES.glob("*.*"), *EXAMPLES.glob("plugins/*.py"))
    names = {file.relative_to(EXAMPLES).as_posix() for file in files} - {"README.md"}
    assert not [name for name in names if f"]({name})" not in index]


def test_manual_is_cited_only_by_pages_that_exist() -> None:
    folders = ("fedkd", "clients", "server", "scenarios", "examples")
    files = [ROOT / "dev.py", *(file for name in folders for file in (ROOT / name).rglob("*"))]
    suffixes = {".ipynb", ".jinja", ".py", ".toml"}
    text = "\n".join(file.read_text("utf-8") for file in files if file.suffix in suffixes)
    cited = set(re.findall(r"\bdocs/[\w/-]+\.md", text))
    assert cited and not [name for name in cited if not (ROOT / name).exists()]


def test_documented_example_scenarios_exist() -> None:
    text = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    referenced = set(re.findall(r"scenarios/[a-z0-9/-]+\.toml", text))
    assert not [path for path in referenced if not (ROOT / path).is_file()]


@pytest.mark.parametrize("module", DOCTEST_MODULES)
@pytest.mark.slow
def test_doctests_pass(module: str) -> None:
    results = doctest.testmod(import_module(module.removesuffix(".__init__")))
    assert results.attempted > 0
    assert results.failed == 0


def test_documented_source_paths_exist() -> None:
    path_pattern = r"`((?:fedkd|clients|server|tests|docs|benchmarks|examples)/[\w./]+\.\w+)`"
    text = "\n".join(page.read_text(encoding="utf-8") for page in PAGES)
    assert not [name for name in re.findall(path_pattern, text) if not (ROOT / name).exists()]
