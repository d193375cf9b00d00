"""``fedkd init``: column inference and scenario generation."""

import csv
import json
import sys
from collections.abc import Sequence
from contextlib import chdir
from pathlib import Path

import numpy as np
import pytest
from datasets import ClassLabel, Dataset, Features, Value

from fedkd.app.cli.init import init
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import load_scenario
from fedkd.data.readers.sources import resolve_sources
from fedkd.data.roles.data_profile import (
    ColumnRoles,
    infer_column_roles,
    profile_sources,
    read_columns,
)
from fedkd.data.roles.label_column import find_scale
from fedkd.errors import FedkdError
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


@pytest.mark.slow
def test_init_infers_columns_and_generates_a_runnable_scenario(tmp_path):
    shops = ("Bonn", "Köln")
    rows = [(n, shops[n % 2], review(n)[0], STARS[review(n)[1]]) for n in range(240)]
    data = write_csv(tmp_path / "reviews.csv", ("id", "shop", "review body", "stars"), rows, ";")
    scenario = init_scenario(data)
    assert (scenario.data.text_column, scenario.data.label_column) == ("review body", "stars")
    assert (scenario.data.domain_column, scenario.clients.partition.by) == ("shop", "domain")
    assert scenario.labels.values == {"1": 1.0, "3": 3.0, "5": 5.0}
    with chdir(tmp_path):
        overrides = ["teacher.epochs=1", "student.epochs=1", "data.transfer.max_samples=200"]
        results = run_scenario(load_scenario("reviews.toml", overrides))
        result = json.loads(results.seeds[0].result.read_text())
    assert set(result["clients"]) == set(shops)
    assert list(result["methods"]) == ["knot/mixture/size"]


def test_init_detects_the_label_column_by_its_suffix(tmp_path):
    rows = [(n, review(n)[0], STARS[review(n)[1]], f"Shop {n % 2}") for n in range(60)]
    header = ("review_id", "review_body", "Star Rating", "Store Name")
    scenario = init_scenario(write_csv(tmp_path / "reviews.csv", header, rows))
    assert (scenario.data.text_column, scenario.data.label_column) == ("review_body", "Star Rating")
    assert scenario.data.domain_column == "Store Name"


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("stem", ["客服_工单", "طلبات_2026"])
def test_init_names_the_file_after_data_in_any_script(tmp_path, stem):
    data = write_csv(tmp_path / f"{stem}.csv", ("text", "label"), [*map(review, range(90))])
    init_scenario(data)
    assert data.with_suffix(".toml").is_file()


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


@pytest.mark.slow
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
        ("StarRating", "0,1,2", (0, 1, 2)),
        ("label", "0,1,2", ()),  # Class indices are not ordinal.
        ("topic", "1,2,3", ()),
        ("label", "-1,0,1", (-1, 0, 1)),
        ("label", "Positive,Negative,Neutral", (2, 0, 1)),
        ("label", "10 stars,1 star,2 stars", (10, 1, 2)),
        ("label", "1 news,2 sport,3 art", ()),
        ("label", "positive,negative,irrelevant", ()),
        ("q", "Agree,Somewhat agree,Neither agree nor disagree,STRONGLY_DISAGREE", (3, 2, 1, 0)),
        ("q", "excellent,fair,good,poor,very good,very poor", (5, 2, 3, 1, 4, 0)),
    ],
)
def test_ordinal_labels_are_inferred_from_column_and_class_names(column, names, positions):
    names = names.split(",")
    assert find_scale(column, names) == dict(zip(names, positions, strict=False))


@pytest.mark.slow
def test_init_orders_a_likert_scale_but_not_numbered_topics(tmp_path):
    rows = [(n % 4 + 1, f"item {n}", review(n)[0]) for n in range(80)]
    news = init_scenario(
        write_csv(tmp_path / "a.csv", ("Class Index", "Title", "Description"), rows)
    )
    assert (news.data.text_column, news.labels.resolved_geometry) == ("Description", "onehot")
    (tmp_path / "a.toml").unlink()
    scale = ["very negative", "negative", "neutral", "positive", "very positive"]
    rows = [(review(n)[0], scale[n % 5]) for n in range(80)]
    survey = init_scenario(write_csv(tmp_path / "a.csv", ("text", "label"), rows))
    assert survey.labels.values == {name: index for index, name in enumerate(scale)}


@pytest.mark.slow
def test_init_asks_whether_ambiguous_numbers_are_ordered(tmp_path, monkeypatch, capsys):
    rows = [(review(n)[0], n % 3 + 1) for n in range(60)]
    data = write_csv(tmp_path / "a.csv", ("text", "label"), rows)
    with raises(FedkdError, key="--order", value="1,2"):
        init_scenario(data, order="1,2")
    assert init_scenario(data).labels.values is None
    assert "--order numeric" in " ".join(capsys.readouterr().out.split())
    (tmp_path / "a.toml").unlink()
    monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: "y")
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True, raising=False)
    expected = {None: {"1": 1, "2": 2, "3": 3}, "none": None, "2, 1,3": {"2": 0, "1": 1, "3": 2}}
    for order, values in expected.items():
        assert init_scenario(data, label="label", order=order).labels.values == values
        (tmp_path / "a.toml").unlink()


def label_studio(*choices: str, **fields: bool) -> dict:
    results = [{"from_name": "mood", "value": {"choices": [choice]}} for choice in choices]
    return {"annotations": [{"result": [result], **fields} for result in results]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("labeled", "unusable"),
    [
        (lambda y: {"label": [y]}, [{"label": []}, {"label": ["accept", "reject"]}]),
        (lambda y: {"accept": [y], "answer": "accept"}, [{"accept": ["x"], "answer": "ignore"}]),
        (lambda y: {"label": y, "answer": "accept"}, [{"label": "x", "answer": "reject"}]),
        (lambda y: {"label": "SPAM", "answer": y}, [{"answer": "ignore", "_task_hash": 1}]),
        (
            lambda y: label_studio(y, y),
            [label_studio("x", "y"), label_studio("x", was_cancelled=True)],
        ),
    ],
    ids=["case-87-doccano", "prodigy-choice", "prodigy-label", "prodigy-binary", "label-studio"],
)
def test_init_reads_only_valid_labels_of_annotation_exports(tmp_path, labeled, unusable):
    records = [*map(labeled, ["accept", "reject"] * 40), *unusable]
    for n, record in enumerate(records):
        fields = {"id": n, "text": review(n)[0], "annotator": f"user{n % 3}"}
        record.update({"data": fields} if "annotations" in record else fields)
    (file := tmp_path / "export.json").write_text(json.dumps(records, indent=1))
    data = init_scenario(file).data
    roles = ColumnRoles(data.text_column, data.label_column, data.domain_column)
    sources = resolve_sources(str(file))
    profile = profile_sources(sources, list(read_columns(sources[0])), roles)
    assert profile.class_counts == {"accept": 40, "reject": 40}


@pytest.mark.parametrize(
    ("row", "text", "label"),
    [
        ({"text": "a b {n}", "annotator": "u{y}", "split": "s{y}"}, "text", None),
        ({"text": "a b {n}", "category": "c{y}", "rating": "{y}"}, "text", None),
        ({"pros": "a b c {n}", "cons": "d e f {n}", "label": "{y}"}, None, "label"),
        ({"时间": "2020-01-01 10:{n}", "评论": "很好吃{n}", "类别": "{y}"}, "评论", "类别"),
        (
            {"text": "a {n}", "airline": "a{y}", "airline_sentiment": "s{y}"},
            "text",
            "airline_sentiment",
        ),
    ],
)
def test_columns_are_only_guessed_if_one_stands_out(row, text, label):
    columns = {name: [cell.format(n=n, y=n % 2) for n in range(20)] for name, cell in row.items()}
    assert infer_column_roles(columns, ColumnRoles(None, None, "")) == ColumnRoles(
        text, label, None
    )


@pytest.mark.slow
def test_init_skips_the_unlabeled_test_file_of_a_kaggle_competition(tmp_path):
    (folder := tmp_path / "kaggle").mkdir()
    write_csv(folder / "train.csv", ("", "text", "target"), [(n, *review(n)) for n in range(60)])
    write_csv(folder / "test.csv", ("", "text"), [(0, "warm soup")])
    assert init_scenario(folder).data.source.endswith("kaggle/train.csv")


@pytest.mark.slow
def test_init_requires_a_client_count_if_there_are_too_many_domains(tmp_path, capsys):
    rows = [(review(n)[0], review(n)[1], f"customer number {n % 100}") for n in range(150)]
    data = write_csv(tmp_path / "many.csv", ("text", "label", "who"), rows)
    with raises(FedkdError, key="clients.count", mentions="--clients"):
        init_scenario(data, domain="who", public_samples=50)
    with raises(FedkdError, code="empty_vocabulary", mentions="--clients"):
        init_scenario(data, domain="who")
    assert init_scenario(data, domain="who", clients=4).clients.count == 4
    (shown,) = (line for line in capsys.readouterr().out.splitlines() if line[:7] == "clients")
    assert len(shown) < 160


@pytest.mark.slow
@pytest.mark.parametrize(
    ("columns", "text"),
    [(("premise", "hypothesis"), None), (("Sentence1", "Sentence2"), None), (("x", "z"), "x,z")],
)
def test_text_pairs_are_detected_in_order(tmp_path, columns, text):
    rows = [(review(index + 1)[0], *review(index)) for index in range(120)]
    file = write_csv(tmp_path / "pairs.csv", [*reversed(columns), "label"], rows)
    data = init_scenario(file, text=text).data
    assert not data.discloses_samples
    assert (data.input_type, data.input_columns, data.label_column) == ("pair", columns, "label")


@pytest.mark.slow
def test_init_treats_no_sample_as_public_unless_asked_to(tmp_path):
    data = write_csv(tmp_path / "a.csv", ("text", "label"), [*map(review, range(120))])
    write_csv(tmp_path / "public.csv", ("text",), [review(n)[:1] for n in range(200, 250)])
    cases = [({}, 120, 0), ({"public": "public.csv"}, 120, 0), ({"public_samples": 30}, 90, 30)]
    for (options, num_private, num_disclosed), size in zip(cases, (8000, 50, 30), strict=True):
        scenario = init_scenario(data, **options)
        with chdir(tmp_path):
            plan = make_plan(scenario)
        assert sum(client.num_samples + client.num_test for client in plan.clients) == num_private
        assert (plan.num_disclosed, plan.num_transfer) == (num_disclosed, size)
        (tmp_path / "a.toml").unlink()
    with raises(FedkdError, key="--public-samples"):
        init_scenario(data, public="public.csv", public_samples=30)
    with raises(FedkdError, key="--backbone"):
        init_scenario(data, backbone="some/model")


def test_init_asks_for_public_data_if_none_can_be_generated(tmp_path, monkeypatch):
    images = np.random.default_rng(0).integers(256, size=(120, 8, 8), dtype=np.uint8)
    np.savez(data := tmp_path / "images.npz", x=images, y=np.arange(120) % 2)
    with raises(FedkdError, key="--public", code="no_public_data"):
        init_scenario(data)
    monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: "25")
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True, raising=False)
    transfer = init_scenario(data, label="label").data.transfer
    assert (transfer.from_, transfer.max_samples) == ("train", 25)
