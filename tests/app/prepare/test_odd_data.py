"""Tests that planning (`fedkd check`) reports data quality problems in user-supplied files."""

from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from fedkd.app.report.terminal.dry_run import DryRun
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import FedkdError
from tests.errors import codes, raises

Files = Mapping[str, str]


def make_csv(
    *labels: str, count: int = 60, prefix: str = "", domains: tuple[str, ...] = ("",)
) -> str:
    """Return CSV content with distinct texts, cycling through the labels and domains."""
    lines = (
        f"word{n % 7} and {prefix}{n},{labels[n % len(labels)]},{domains[n % len(domains)]}\n"
        for n in range(count)
    )
    return "text,label,site\n" + "".join(lines)


def plan(data_dir: Path, files: Files, tables: Mapping[str, Any]) -> DryRun:
    for name, content in files.items():
        (data_dir / name).write_text(content, encoding="utf-8")
    data = {
        "source": str(data_dir),
        "transfer": {"from": "train", "max_samples": 9, "num_augmented": 0},
    } | dict(tables.get("data", {}))
    common = {"name": "a", "clients": {"count": 2}, "method": [{"name": "knot"}]}
    return make_plan(parse_scenario(common | dict(tables) | {"data": data}))


CLEAN = {"train.csv": make_csv("a", "b")}
BY_SITE = {
    "data": {"domain_column": "site"},
    "clients": {"count": 2, "partition": {"by": "domain"}},
}
ORDINAL = {"geometry": "ordinal", "values": {"a": 0, "b": 0, "c": 1}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("files", "tables", "code", "mentions"),
    [
        ({"train.csv": make_csv("a", "b", "a\u200b")}, {}, "similar_names", [r"'a\u200b'"]),
        ({"train.csv": make_csv("1.5", "2", "1.50")}, {}, "similar_names", ["'1.5'", "'1.50'"]),
        ({"train.csv": make_csv("a", "b", "NA")}, {}, "missing_value_marker", ["20", "'NA'"]),
        ({"train.csv": make_csv("a", "b", "nan")}, {}, "excluded_classes", ["20", "nan"]),
        ({"train.csv": make_csv("a", "b") + "None,a,\n"}, {}, "missing_value_marker", ["'None'"]),
        (
            {"train.csv": make_csv("a", "b", "b", "a", domains=("Bonn", "NA"))},
            BY_SITE,
            "missing_value_marker",
            ["30", "'NA'"],
        ),
        (CLEAN | {"labels.json": '["a", "b", "c"]'}, {}, "empty_class", ["'c'"]),
        (
            CLEAN | {"more.csv": make_csv("a", "c", prefix="m")},
            {"data": {"transfer": {"from": "more", "max_samples": 9}}},
            "empty_class",
            ["'c'"],
        ),
        (CLEAN | {"Test.csv": make_csv("a", "b")}, {}, "unused_splits", ["20%", "Test"]),
        (
            {"train.csv": make_csv("a", "b") + make_csv("b", "a")[16:]},
            {},
            "conflicting_labels",
            ["48"],
        ),
        (CLEAN | {"test.csv": make_csv("b", prefix="t")}, {}, "untested_classes", ["'a'"]),
        (
            CLEAN | {"test.csv": make_csv("b", *"a" * 14, prefix="t")},
            {},
            "imbalanced_test_set",
            ["93%", "'a'"],
        ),
        (
            CLEAN,
            {"labels": {"geometry": "ordinal", "values": {"a": 0, "b": 1, "bb": 2}}},
            "unknown_classes",
            ["bb"],
        ),
        ({"train.csv": make_csv("a", "b", "c")}, {"labels": ORDINAL}, "zero_cost_classes", []),
        (
            {"train.csv": make_csv("a", "b", domains=("Bonn", "bonn", "Ulm"))},
            BY_SITE,
            "similar_names",
            ["'Bonn'", "'bonn'"],
        ),
        (
            {"train.csv": make_csv("a", "b", domains=(*59 * ("Bonn",), "Ulm"))},
            BY_SITE,
            "empty_domains",
            ["Ulm"],
        ),
    ],
)
def test_plan_warns_about_suspicious_data(
    tmp_path: Path, files: Files, tables, code: str, mentions: list[str]
) -> None:
    about_size = ["weak_public_set", "small_transfer_set"]
    assert codes(plan(tmp_path, CLEAN, {}).warnings) == about_size
    found = plan(tmp_path, files, tables)
    is_note = code in ("conflicting_labels", "imbalanced_test_set")
    (warning,) = (w for w in (found.notes if is_note else found.warnings) if w.code == code)
    assert all(value in warning for value in mentions), warning


@pytest.mark.parametrize(
    ("files", "tables", "expected"),
    [
        (
            {"train.csv": make_csv("1", "2", "3"), "labels.json": '["x", "y", "z"]'},
            {"data": {"on_bad_rows": "drop"}},
            {"code": "one_based_labels"},
        ),
        (CLEAN, {"data": {"label_column": "text"}}, {"key": "data.source", "mentions": "60"}),
        (CLEAN, {"data": {"source": ""}}, {"key": "data.source", "value": ""}),
        (
            CLEAN,
            {"data": {"source": "C:\new.csv"}},
            {"key": "data.source", "code": "control_characters"},
        ),
        (
            CLEAN | {"test.csv": make_csv("a", "b")},
            {},
            {"key": "data.transfer.from", "value": "train"},
        ),
        (
            {
                "train.csv": make_csv("a", "b", "b", "a", domains=("Bonn", "Ulm")),
                "test.csv": make_csv("a", "b", prefix="t", domains=("Rome",)),
            },
            BY_SITE,
            {"key": "data.domain_column", "value": "site", "mentions": "Rome"},
        ),
        (
            CLEAN,
            {"data": {"test_size": 0.001}},
            {"key": "data.test_size", "value": 0.001},
        ),
        (
            CLEAN,
            {"data": {"transfer": {"source": "gone.csv"}}},
            {"key": "data.transfer.source", "value": "gone.csv"},
        ),
        (CLEAN, {"server": {"source": "gone.csv"}}, {"key": "server.source", "value": "gone.csv"}),
        (
            CLEAN,
            {"server": {"model_path": "gone", "max_samples": 9}},
            {"key": "server.model_path", "value": "gone"},
        ),
        (CLEAN, {"student": {"model": "mlp"}}, {"code": "wrong_input_type"}),
        ({"train.csv": make_csv("a")}, {}, {"key": "data.label_column", "code": "too_few_classes"}),
        (
            {"Reviews_Train.csv": make_csv("a", "b"), "reviews_test.csv": make_csv("a", "b")},
            {},
            {"key": "data.source", "mentions": ["/Reviews_Train.csv", "/reviews_test.csv"]},
        ),
        (CLEAN, {"labels": {"rename": {"a": ""}}}, {"key": "labels.rename.a"}),
        (CLEAN, {"name": "my data"}, {"key": "name", "suggestion": "my-data"}),
        (CLEAN, BY_SITE, {"key": "data.domain_column", "mentions": "39"}),
        (CLEAN, {"server": {"max_samples": 99}}, {"key": "server.max_samples", "value": 99}),
        (
            CLEAN,
            {
                "privacy": {
                    "epsilon": 1,
                    "delta": 0.2,
                    "mechanism": {"name": "pate", "num_teachers": 2},
                }
            },
            {"key": "privacy.delta", "value": 0.2},
        ),
    ],
)
def test_plan_rejects_unusable_data(tmp_path: Path, files, tables, expected) -> None:
    with raises(FedkdError, **expected):
        plan(tmp_path, files, tables)


def test_numeric_domain_and_class_names_match_across_int_and_float_spellings(
    tmp_path: Path,
) -> None:
    train = make_csv("1", "2", "3", domains=("1.0", "2.0"))
    files = {"train.csv": train, "test.csv": make_csv("3", "1", prefix="t", domains=("1", "2"))}
    values = {"1.0": 1, "2": 2, "3.0": 3}
    planned = plan(tmp_path, files, BY_SITE | {"labels": {"geometry": "ordinal", "values": values}})
    assert [(client.name, client.num_test) for client in planned.clients] == [("1", 30), ("2", 30)]


@pytest.mark.slow
@pytest.mark.parametrize(("classes_per_client", "warned"), [(1, True), (3, False)])
def test_plan_warns_about_knot_sum_objective_under_strong_label_skew(
    tmp_path: Path, classes_per_client: int, warned: bool
) -> None:
    lines = [
        f"{noun} {index} of {shop},label{(shop + offset) % 4},shop{shop}\n"
        for shop, offset, index in product(range(4), range(classes_per_client), range(12))
        for noun in ("cover", "price")
    ]
    files = {"train.csv": "text,label,site\n" + "".join(lines)}
    clients = {"count": 4, "partition": {"by": "domain"}}
    tables = {
        "data": {
            "domain_column": "site",
            "transfer": {"from": "train", "max_samples": 20, "num_augmented": 0},
        },
        "clients": clients,
        "aggregation": {"instance_weights": "none"},
    }
    warnings = codes(
        plan(tmp_path, files, tables | {"method": [{"name": "knot", "objective": "sum"}]}).warnings
    )
    assert ("knot_label_skew" in warnings) == warned
    other = [{"name": "knot"}, {"name": "cross-entropy"}]
    assert "knot_label_skew" not in codes(
        plan(tmp_path, files, tables | {"method": other}).warnings
    )
