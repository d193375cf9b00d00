"""What users' own files hold that they did not mean: told by `fedkd check`, never silent."""

from __future__ import annotations

import re
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from fedkd.errors import FedkdError
from fedkd.report.terminal.plan import Plan
from fedkd.scenario.load import parse_scenario
from fedkd.task import make_plan

Files = Mapping[str, str]


def rows(*labels: str, count: int = 60, mark: str = "", domains: tuple[str, ...] = ("",)) -> str:
    """Return a csv file whose texts differ and whose labels and domains take turns."""
    lines = (
        f"word{n % 7} and {mark}{n},{labels[n % len(labels)]},{domains[n % len(domains)]}\n"
        for n in range(count)
    )
    return "text,label,site\n" + "".join(lines)


def plan(folder: Path, files: Files, tables: Mapping[str, Any]) -> Plan:
    for name, content in files.items():
        (folder / name).write_text(content, encoding="utf-8")
    data = {"source": str(folder), "transfer": {"max_samples": 9}} | dict(tables.get("data", {}))
    common = {"name": "a", "clients": {"count": 2}, "method": [{"name": "knot"}]}
    return make_plan(parse_scenario(common | dict(tables) | {"data": data}))


PLAIN = {"train.csv": rows("a", "b")}
BY_SITE = {
    "data": {"domain_column": "site"},
    "clients": {"count": 2, "partition": {"by": "domain"}},
}
ORDINAL = {"geometry": "ordinal", "values": {"a": 0, "b": 0, "c": 1}}


@pytest.mark.parametrize(
    ("files", "tables", "told"),
    [
        ({"train.csv": rows("a", "b", "a\u200b")}, {}, r"'a', 'a\\u200b' look alike"),
        ({"train.csv": rows("1.5", "2", "1.50")}, {}, r"'1\.5', '1\.50' look alike"),
        ({"train.csv": rows("a", "b", "nan")}, {}, "20 rows .* label 'nan', as tools write an em"),
        ({"train.csv": rows("a", "b") + "None,a,\n"}, {}, "1 row .* text 'None', as tools write"),
        (
            {"train.csv": rows("a", "b", "b", "a", domains=("Bonn", "NA"))},
            BY_SITE,
            "30 rows .* domain 'NA', as tools write .* such as 'other'",
        ),
        (PLAIN | {"labels.json": '["a", "b", "c"]'}, {}, "no training row has the label 'c'"),
        (
            PLAIN | {"more.csv": rows("a", "c", mark="m")},
            {"data": {"transfer": {"from": "more", "max_samples": 9}}},
            "no training row has the label 'c'",
        ),
        (PLAIN | {"Test.csv": rows("a", "b")}, {}, "20% of its training rows .* Test is not read"),
        ({"train.csv": rows("a", "b") + rows("b", "a")[16:]}, {}, "48 of 48 .* several labels"),
        ({"train.csv": rows("a", "b") + 2 * rows("a", "b")[16:]}, {}, "96 of 144 .* repeat the"),
        (PLAIN | {"test.csv": rows("b", mark="t")}, {}, "no test row has the label 'a'"),
        (
            PLAIN | {"test.csv": rows("b", *"a" * 14, mark="t")},
            {},
            "93% of the test rows have the label 'a'",
        ),
        (
            PLAIN,
            {"labels": {"geometry": "ordinal", "values": {"a": 0, "b": 1, "bb": 2}}},
            "labels.values has places for bb",
        ),
        ({"train.csv": rows("a", "b", "c")}, {"labels": ORDINAL}, "costs nothing: a and b"),
        (
            {"train.csv": rows("a", "b", domains=("Bonn", "bonn", "Ulm"))},
            BY_SITE,
            "'Bonn', 'bonn' look alike",
        ),
        (
            {"train.csv": rows("a", "b", domains=(*59 * ("Bonn",), "Ulm"))},
            BY_SITE,
            "no private row is left of Ulm",
        ),
    ],
)
def test_odd_data_are_warned_about(tmp_path: Path, files: Files, tables, told: str) -> None:
    (few_rows,) = plan(tmp_path, PLAIN, {}).warnings
    assert "transfer rows are few" in few_rows
    warnings = plan(tmp_path, files, tables).warnings
    assert sum(re.search(told, warning) is not None for warning in warnings) == 1, warnings


@pytest.mark.parametrize(
    ("files", "tables", "told"),
    [
        (
            {"train.csv": rows("1", "2", "3"), "labels.json": '["x", "y", "z"]'},
            {"data": {"on_bad_rows": "drop"}},
            "count the names x, y, z from 0, not from 1",
        ),
        (PLAIN, {"data": {"label_column": "text"}}, "60 texts and 60 labels differ"),
        (PLAIN, {"data": {"source": ""}}, "data.source='' to name a source"),
        (PLAIN, {"data": {"source": "C:\new.csv"}}, "control characters. Try 'single quotes'"),
        (PLAIN | {"test.csv": rows("a", "b")}, {}, "all 60 are in the test set too"),
        (
            {
                "train.csv": rows("a", "b", "b", "a", domains=("Bonn", "Ulm")),
                "test.csv": rows("a", "b", mark="t", domains=("Rome",)),
            },
            BY_SITE,
            "give some client a test row: all 60 are of Rome",
        ),
        (
            PLAIN,
            {"data": {"test_size": 0.001}},
            "data.test_size=0.001 to hold out at least one of 60 texts",
        ),
        (
            PLAIN,
            {"data": {"transfer": {"source": "gone.csv"}}},
            r"Expected data\.transfer\.source='gone\.csv' to be a file",
        ),
        (PLAIN, {"server": {"source": "gone.csv"}}, r"Expected server\.source='gone\.csv' to be"),
        (
            PLAIN,
            {"server": {"model_path": "gone", "max_samples": 9}},
            r"ted server\.model_path='gone' to hold fedkd",
        ),
        (PLAIN, {"student": {"model": "mlp"}}, "be finite numbers.* or a model of texts"),
        ({"train.csv": rows("a")}, {}, "Try another column as data.label_column"),
        (
            {"Reviews_Train.csv": rows("a", "b"), "reviews_test.csv": rows("a", "b")},
            {},
            r"Try data\.source = { train = '.*Reviews_Train\.csv', test = '.*reviews_test\.csv' }",
        ),
        (PLAIN, {"labels": {"rename": {"a": ""}}}, "labels.rename.a"),
        (PLAIN, {"name": "my data"}, "my-data"),
        (PLAIN, BY_SITE, "which 39 private rows lack"),
        (PLAIN, {"server": {"max_samples": 99}}, "Try max_samples = 9 under .server."),
        (
            PLAIN,
            {"privacy": {"epsilon": 1, "delta": 0.2, "mechanism": {"name": "gaussian"}}},
            "privacy.delta=0.2",
        ),
    ],
)
def test_data_that_cannot_be_meant_are_refused(tmp_path: Path, files, tables, told: str) -> None:
    with pytest.raises(FedkdError, match=told):
        plan(tmp_path, files, tables)


@pytest.mark.parametrize(("known", "advised"), [(1, True), (2, True), (3, False)])
def test_clients_that_lack_most_labels_are_told_to_abstain(
    tmp_path: Path, known: int, advised: bool
) -> None:
    lines = [
        f"text {site} {label} {number},{(site + label) % 4},{site}\n"
        for site, label, number in product(range(4), range(known), range(30))
    ]
    files = {"train.csv": "text,label,site\n" + "".join(lines)}
    tables = BY_SITE | {"clients": {"count": 4, "partition": {"by": "domain"}}}
    warnings = " ".join(plan(tmp_path, files, tables).warnings)
    assert ("aggregation.abstain = 'density-ratio'" in warnings) == advised
    abstaining = tables | {"aggregation": {"abstain": "density-ratio"}}
    assert "guesses" not in " ".join(plan(tmp_path, files, abstaining).warnings)


def test_numbers_name_domains_and_places_as_they_name_labels(tmp_path: Path) -> None:
    train = rows("1", "2", "3", domains=("1.0", "2.0"))
    files = {"train.csv": train, "test.csv": rows("3", "1", mark="t", domains=("1", "2"))}
    values = {"1.0": 1, "2": 2, "3.0": 3}
    planned = plan(tmp_path, files, BY_SITE | {"labels": {"geometry": "ordinal", "values": values}})
    assert [(client.name, client.num_test) for client in planned.clients] == [("1", 30), ("2", 30)]


@pytest.mark.parametrize(("each", "warned"), [(1, True), (3, False)])
def test_transport_needs_teachers_that_know_most_labels(
    tmp_path: Path, each: int, warned: bool
) -> None:
    """Four shops know one label of four, or three."""
    lines = [
        f"{noun} {number} of {shop},label{(shop + own) % 4},shop{shop}\n"
        for shop, own, number in product(range(4), range(each), range(12))
        for noun in ("cover", "price")
    ]
    files = {"train.csv": "text,label,site\n" + "".join(lines)}
    clients = {"count": 4, "partition": {"by": "domain"}}
    tables = {
        "data": {"domain_column": "site", "transfer": {"max_samples": 20}},
        "clients": clients,
    }
    warnings = " ".join(
        plan(tmp_path, files, tables | {"method": [{"name": "knot", "objective": "sum"}]}).warnings
    )
    assert ("the median of the teachers, most of whom guess" in warnings) == warned
    other = [{"name": "knot"}, {"name": "cross-entropy"}]
    assert "median" not in " ".join(plan(tmp_path, files, tables | {"method": other}).warnings)
