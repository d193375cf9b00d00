"""``fedkd init``: column inference and scenario generation."""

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
from fedkd.data.profile import ColumnRoles, infer_column_roles, profile_sources, read_columns
from fedkd.data.readers.sources import resolve_sources
from fedkd.errors import FedkdError
from fedkd.experiment.runner import run_scenario
from fedkd.experiment.scaffold import infer_label_order
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import load_scenario
from tests.errors import raises

WORDS = {"schlecht": "slow cold dirty", "geht so": "plain usual fine", "schön": "warm quick fresh"}
STARS = dict(zip(WORDS, ("1", "3", "5"), strict=True))


def review(index: int) -> tuple[str, str]:
    """Return a unique text and its label."""
    label = list(WORDS)[index % 3]
    words = WORDS[label].split()
    return f"the {words[index % 2]} soup and the {words[2]} room {index}", label


def write_csv(
    file: Path, header: Sequence[str], rows: Sequence[Sequence[object]], delimiter: str = ","
) -> Path:
    with file.open("w", newline="", encoding="utf-8-sig") as lines:
        csv.writer(lines, delimiter=delimiter).writerows([header, *rows])
    return file


def init_scenario(data: Path, **options: str | int | None) -> Scenario:
    """Run ``fedkd init`` in the data's directory and load the generated scenario."""
    with chdir(data.parent):
        init(Path(data.name), **options)  # type: ignore[arg-type]
        (file,) = Path().glob("*.toml")
        return load_scenario(file)


def test_init_infers_columns_and_generates_a_runnable_scenario(tmp_path):
    shops = ("Bonn", "Köln")
    rows = [(n, shops[n % 2], review(n)[0], STARS[review(n)[1]]) for n in range(240)]
    data = write_csv(tmp_path / "reviews.csv", ("id", "shop", "review body", "stars"), rows, ";")
    scenario = init_scenario(data)
    assert (scenario.data.text_column, scenario.data.label_column) == ("review body", "stars")
    assert (scenario.data.domain_column, scenario.clients.partition.by) == ("shop", "domain")
    assert scenario.labels.values == {"1": 1.0, "3": 3.0, "5": 5.0}
    with chdir(tmp_path):
        overrides = ["teacher.epochs=1", "student.epochs=1"]
        results = run_scenario(load_scenario("reviews.toml", overrides))
        result = json.loads(results.seeds[0].result.read_text())
    assert set(result["clients"]) == set(shops)
    assert {"cross-entropy", "knot/mixture/size"} <= set(result["methods"])


def test_init_detects_the_label_column_by_its_suffix(tmp_path):
    rows = [(n, review(n)[0], STARS[review(n)[1]], f"Shop {n % 2}") for n in range(60)]
    header = ("review_id", "review_body", "Star Rating", "Store Name")
    scenario = init_scenario(write_csv(tmp_path / "reviews.csv", header, rows))
    assert (scenario.data.text_column, scenario.data.label_column) == ("review_body", "Star Rating")
    assert scenario.data.domain_column == "Store Name"


def test_init_escapes_special_characters_in_toml(tmp_path):
    names = ('a "b"', "c\\d\x7f", "e\n# f = 1\x1b[1m")
    rows = [(review(n)[0], names[n % 3], "x") for n in range(90)]
    data = write_csv(tmp_path / "odd 'one'.csv", ("text", 'la"bel', "o\nther"), rows)
    scenario = init_scenario(data, label='la"bel', domain="none")
    assert Path(scenario.data.source).name == data.name and scenario.data.label_column == 'la"bel'


def test_init_uses_class_names_from_parquet_metadata(tmp_path):
    names = ["negative", "neutral", "positive"]
    features = {"text": Value("string"), "stars": ClassLabel(names=names)}
    rows = {"text": [review(n)[0] for n in range(90)], "stars": [n % 3 for n in range(90)]}
    Dataset.from_dict(rows, features=Features(features)).to_parquet(tmp_path / "hub.parquet")
    assert init_scenario(tmp_path / "hub.parquet").labels.values == {
        "negative": 0.0,
        "neutral": 1.0,
        "positive": 2.0,
    }


def test_init_applies_options_and_does_not_overwrite_a_scenario(tmp_path):
    rows = [(review(n)[0], review(n)[1], "ab"[n % 2]) for n in range(90)]
    data = write_csv(tmp_path / "two.csv", ("words", "mood", "shop"), rows)
    scenario = init_scenario(data, label="mood", domain="none", clients=3)
    assert (scenario.clients.count, scenario.clients.partition.by) == (3, "iid")
    with raises(FedkdError, key="scenario", value="two.toml"):
        init_scenario(data)
    with chdir(tmp_path):
        init(Path(data.name), [Path("other.toml")])
        assert [load_scenario(name).name for name in ("two.toml", "other.toml")] == ["two", "other"]


def test_interactive_init_prompts_again_after_an_unknown_column(tmp_path, monkeypatch, capsys):
    rows = [(review(n)[0], review(n)[1], "ab"[n % 2]) for n in range(90)]
    data = write_csv(tmp_path / "three.csv", ("words", "mood", "shop"), rows)
    replies = iter(["", "mod", "mood", "none", "2"])
    monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: next(replies))
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True, raising=False)
    scenario = init_scenario(data)
    assert (scenario.data.text_column, scenario.data.label_column) == ("words", "mood")
    assert (scenario.clients.count, scenario.clients.partition.by) == (2, "iid")
    lines = capsys.readouterr().out.splitlines()
    assert any("'mod'" in line and "'mood'" in line for line in lines)


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        ("text,label\n", {"code": "empty_file"}),
        (
            "good soup,bad\nslow soup,bad\nwarm soup,good\nold soup,bad\n",
            {"code": "missing_header"},
        ),
        ("text,label\na,good\nb,good\n", {"key": "--label", "value": "label"}),
        ("text\na\nb\n", {"key": "--label", "code": "undetected_column"}),
        ("a,b,c\nx,1,1\ny,1,2\nz,2,2\nv,2,1\n", {"key": "--label", "code": "undetected_column"}),
        ("text,text,label\na,b,1\nc,d,2\n", {"key": "data.text_column", "value": "text"}),
    ],
    ids=["empty", "no-header", "one-class", "no-label", "ambiguous-label", "duplicate-column"],
)
def test_init_rejects_unusable_data_without_writing(tmp_path, text, fields):
    (tmp_path / "odd.csv").write_text(text)
    with raises(FedkdError, **fields):
        init_scenario(tmp_path / "odd.csv")
    assert [file.name for file in tmp_path.iterdir()] == ["odd.csv"]


def test_init_does_not_mistake_long_urls_for_the_text_column(tmp_path):
    rows = [(f"https://shop.example/{'x' * 90}/{n}", *review(n)) for n in range(60)]
    assert (
        init_scenario(
            write_csv(tmp_path / "a.csv", ("url", "title", "label"), rows)
        ).data.text_column
        == "title"
    )


def test_init_suggests_the_closest_column_name(tmp_path):
    data = write_csv(tmp_path / "a.csv", ("text", "stars"), [review(n) for n in range(60)])
    with raises(FedkdError, key="--label", value="star", suggestion="stars"):
        init_scenario(data, label="star")


@pytest.mark.parametrize(
    ("column", "names", "positions"),
    [
        ("stars", ("0", "1", "2"), ("0", "1", "2")),
        ("label", ("0", "1", "2"), None),  # Class indices are not ordinal.
        ("label", ("-1", "0", "1"), ("-1", "0", "1")),
        ("label", ("Positive", "Negative", "Neutral"), ("0", "1", "2")),
        ("label", ("10 stars", "1 star", "2 stars"), ("1", "2", "10")),
        ("label", ("1 news", "2 sport", "3 art"), None),
        ("label", ("travel", "food", "work"), None),
    ],
)
def test_ordinal_labels_are_inferred_from_column_and_class_names(
    tmp_path, column, names, positions
):
    rows = [(review(n)[0], names[n % 3]) for n in range(30)]
    (source,) = resolve_sources(str(write_csv(tmp_path / "a.csv", ("text", column), rows)))
    roles = infer_column_roles(read_columns(source), ColumnRoles(None, None, None))
    order = infer_label_order(profile_sources([source], ("text", column), roles))
    assert (None if order is None else tuple(position for _, position in order)) == positions


def test_init_requires_a_client_count_if_there_are_too_many_domains(tmp_path, capsys):
    rows = [(review(n)[0], review(n)[1], f"customer number {n % 100}") for n in range(150)]
    data = write_csv(tmp_path / "many.csv", ("text", "label", "who"), rows)
    with raises(FedkdError, key="--domain", value="who"):
        init_scenario(data, domain="who")
    assert init_scenario(data, domain="who", clients=4).clients.count == 4
    (shown,) = (line for line in capsys.readouterr().out.splitlines() if line[:7] == "clients")
    assert len(shown) < 160
