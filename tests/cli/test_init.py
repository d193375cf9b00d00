"""``fedkd init``: what it takes a file for, and that its scenario runs."""

from __future__ import annotations

import csv
import json
import sys
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path

import pytest
from datasets import ClassLabel, Dataset, Features, Value

from fedkd.cli.init import init
from fedkd.data.profile import ColumnRoles, infer_column_roles, profile_source, read_columns
from fedkd.data.readers.sources import resolve_sources
from fedkd.errors import FedkdError
from fedkd.experiment.runner import run_scenario
from fedkd.experiment.scaffold import infer_label_order
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import load_scenario

WORDS = {"schlecht": "slow cold dirty", "geht so": "plain usual fine", "schön": "warm quick fresh"}
STARS = dict(zip(WORDS, ("1", "3", "5"), strict=True))


def review(number: int) -> tuple[str, str]:
    """Return a text that nobody else wrote, and its label."""
    label = list(WORDS)[number % 3]
    words = WORDS[label].split()
    return f"the {words[number % 2]} soup and the {words[2]} room {number}", label


def write(
    file: Path, header: Sequence[str], rows: Sequence[Sequence[object]], mark: str = ","
) -> Path:
    with file.open("w", newline="", encoding="utf-8-sig") as lines:
        csv.writer(lines, delimiter=mark).writerows([header, *rows])
    return file


def drafted(data: Path, **options: str | int | None) -> Scenario:
    """Write a scenario beside the data and read it."""
    with chdir(data.parent):
        init(Path(data.name), **options)  # type: ignore[arg-type]
        (file,) = Path().glob("*.toml")
        return load_scenario(file)


def test_columns_are_found_by_name_and_content_and_the_scenario_runs(tmp_path):
    shops = ("Bonn", "Köln")
    rows = [(n, shops[n % 2], review(n)[0], STARS[review(n)[1]]) for n in range(240)]
    data = write(tmp_path / "reviews.csv", ("id", "shop", "review body", "stars"), rows, ";")
    scenario = drafted(data)
    assert (scenario.data.text_column, scenario.data.label_column) == ("review body", "stars")
    assert (scenario.data.domain_column, scenario.clients.partition.by) == ("shop", "domain")
    assert scenario.labels.values == {"1": 1.0, "3": 3.0, "5": 5.0}
    with chdir(tmp_path):
        overrides = ["teacher.epochs=1", "student.epochs=1"]
        results = run_scenario(load_scenario("reviews.toml", overrides))
        result = json.loads(results.seeds[0].result.read_text())
    assert set(result["clients"]) == set(shops)
    assert {"cross-entropy", "knot/mixture/size"} <= set(result["methods"])


def test_labels_are_found_by_the_end_of_their_name(tmp_path):
    rows = [(n, review(n)[0], STARS[review(n)[1]], f"Shop {n % 2}") for n in range(60)]
    header = ("review_id", "review_body", "Star Rating", "Store Name")
    scenario = drafted(write(tmp_path / "reviews.csv", header, rows))
    assert (scenario.data.text_column, scenario.data.label_column) == ("review_body", "Star Rating")
    assert scenario.data.domain_column == "Store Name"


def test_names_from_data_are_safe_in_toml(tmp_path):
    names = ('a "b"', "c\\d\x7f", "e\n# f = 1\x1b[1m")
    rows = [(review(n)[0], names[n % 3], "x") for n in range(90)]
    data = write(tmp_path / "odd 'one'.csv", ("text", 'la"bel', "o\nther"), rows)
    scenario = drafted(data, label='la"bel', domain="none")
    assert scenario.data.source == data.name and scenario.data.label_column == 'la"bel'


def test_numbers_of_classes_are_called_by_their_names(tmp_path):
    names = ["negative", "neutral", "positive"]
    features = {"text": Value("string"), "stars": ClassLabel(names=names)}
    rows = {"text": [review(n)[0] for n in range(90)], "stars": [n % 3 for n in range(90)]}
    Dataset.from_dict(rows, features=Features(features)).to_parquet(tmp_path / "hub.parquet")
    assert drafted(tmp_path / "hub.parquet").labels.values == {
        "negative": 0.0,
        "neutral": 1.0,
        "positive": 2.0,
    }


def test_flags_decide_and_a_second_scenario_needs_another_name(tmp_path):
    rows = [(review(n)[0], review(n)[1], "ab"[n % 2]) for n in range(90)]
    data = write(tmp_path / "two.csv", ("words", "mood", "shop"), rows)
    scenario = drafted(data, label="mood", domain="none", clients=3)
    assert (scenario.clients.count, scenario.clients.partition.by) == (3, "iid")
    with pytest.raises(FedkdError, match=r"fedkd init two\.csv OTHER\.toml"):
        drafted(data)
    with chdir(tmp_path):
        init(Path(data.name), Path("other.toml"))
        assert [load_scenario(name).name for name in ("two.toml", "other.toml")] == ["two", "other"]


def test_in_a_terminal_it_asks_and_asks_again(tmp_path, monkeypatch, capsys):
    rows = [(review(n)[0], review(n)[1], "ab"[n % 2]) for n in range(90)]
    data = write(tmp_path / "three.csv", ("words", "mood", "shop"), rows)
    answers = iter(["", "mod", "mood", "none", "2"])
    monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: next(answers))
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True, raising=False)
    scenario = drafted(data)
    assert (scenario.data.text_column, scenario.data.label_column) == ("words", "mood")
    assert (scenario.clients.count, scenario.clients.partition.by) == (2, "iid")
    assert "no column 'mod'. Try 'mood'" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("text,label\n", "to hold rows"),
        ("good soup,bad\nslow soup,bad\nwarm soup,good\nold soup,bad\n", "first line"),
        ("text,label\na,good\nb,good\n", "2 to 200 different labels, not 1"),
        ("text\na\nb\n", "surely the labels"),
        ("a,b,c\nx,1,1\ny,1,2\nz,2,2\nv,2,1\n", "--label COLUMN"),
        ("text,text,label\na,b,1\nc,d,2\n", "one column"),
    ],
)
def test_files_that_hold_no_task_are_refused_and_nothing_is_written(tmp_path, text, message):
    (tmp_path / "odd.csv").write_text(text)
    with pytest.raises(FedkdError, match=message):
        drafted(tmp_path / "odd.csv")
    assert [file.name for file in tmp_path.iterdir()] == ["odd.csv"]


def test_texts_have_more_words_than_addresses(tmp_path):
    rows = [(f"https://shop.example/{'x' * 90}/{n}", *review(n)) for n in range(60)]
    assert (
        drafted(write(tmp_path / "a.csv", ("url", "title", "label"), rows)).data.text_column
        == "title"
    )


def test_an_unknown_column_is_answered_with_the_nearest(tmp_path):
    data = write(tmp_path / "a.csv", ("text", "stars"), [review(n) for n in range(60)])
    with pytest.raises(FedkdError, match=r"--label='star'.*Try 'stars'"):
        drafted(data, label="star")


@pytest.mark.parametrize(
    ("column", "names", "places"),
    [
        ("stars", ("0", "1", "2"), ("0", "1", "2")),
        ("label", ("0", "1", "2"), None),  # numbers of classes
        ("label", ("-1", "0", "1"), ("-1", "0", "1")),
        ("label", ("Positive", "Negative", "Neutral"), ("0", "1", "2")),
        ("label", ("10 stars", "1 star", "2 stars"), ("1", "2", "10")),
        ("label", ("1 news", "2 sport", "3 art"), None),
        ("label", ("travel", "food", "work"), None),
    ],
)
def test_labels_lie_on_a_line_where_they_say_so(tmp_path, column, names, places):
    rows = [(review(n)[0], names[n % 3]) for n in range(30)]
    (located,) = resolve_sources(str(write(tmp_path / "a.csv", ("text", column), rows)))
    roles = infer_column_roles(read_columns(located), ColumnRoles(None, None, None))
    order = infer_label_order(profile_source(located, ("text", column), roles))
    assert (None if order is None else tuple(place for _, place in order)) == places


def test_more_owners_than_rows_are_answered_with_what_works(tmp_path, capsys):
    rows = [(review(n)[0], review(n)[1], f"customer number {n % 100}") for n in range(150)]
    data = write(tmp_path / "many.csv", ("text", "label", "who"), rows)
    with pytest.raises(FedkdError, match=r"100 values .*Try --clients 4,"):
        drafted(data, domain="who")
    assert drafted(data, domain="who", clients=4).clients.count == 4
    (shown,) = (line for line in capsys.readouterr().out.splitlines() if line[:7] == "clients")
    assert len(shown) < 160
