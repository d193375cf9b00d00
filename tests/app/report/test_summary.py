"""Tests of run summaries against hand-computed values and SciPy confidence intervals."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
from scipy import stats

from fedkd.app.report.page import client_tables, compare_with_controls
from fedkd.app.report.result_warnings import describe_loss_to_alone
from fedkd.app.report.summary import summarize, summary_to_dict
from fedkd.app.report.summary_text import headline
from fedkd.errors import DataError, Notice
from fedkd.metrics.bootstrap import BOOTSTRAP_ERROR
from fedkd.metrics.scores import METRIC_NAMES
from fedkd.results.seed_result import load_results, mean_bytes_sent
from tests.errors import raises


def scores(sd: float | None, accuracy: float = 0.5) -> dict[str, Any]:
    return dict.fromkeys(METRIC_NAMES, 0.25) | {"semantic_distance": sd, "accuracy": accuracy}


def write_seed(folder: Path, seed: int, methods: dict[str, Any], **others: Any) -> None:
    path = folder / str(seed)
    path.mkdir(parents=True)
    values = {"format_version": 2, "scenario": "small", "seed": seed, "methods": methods, **others}
    (path / "result.json").write_text(json.dumps(values), encoding="utf-8")
    (path / "DONE").touch()


def test_summary_means_intervals_and_paired_differences_match_scipy(tmp_path: Path) -> None:
    knot, plain = [0.5, 0.6, 0.4], [0.7, 0.7, 0.65]
    for seed, k, p in zip((10, 2, 0), knot, plain, strict=True):
        write_seed(
            tmp_path,
            seed,
            {"cross-entropy": scores(p), "knot": scores(k)},
            baselines={"teachers-mean": scores(k - 0.1)},
        )
    values = summary_to_dict(summarize(load_results(tmp_path)))
    assert {
        "format_version",
        "scenario",
        "seeds",
        "methods",
        "baselines",
        "paired",
    } == set(values)
    assert values["seeds"] == [0, 2, 10]
    actual = values["methods"]["knot"]["semantic_distance"]
    assert actual["values"] == knot[::-1]
    low, high = stats.t.interval(0.95, 2, loc=0.5, scale=stats.sem(knot))
    assert (actual["mean"], *actual["interval"]) == pytest.approx((0.5, low, high))
    paired = values["paired"]["methods"]["knot"]["semantic_distance"]
    gaps = [k - p for k, p in zip(knot, plain, strict=True)]
    low, high = stats.t.interval(0.95, 2, loc=sum(gaps) / 3, scale=stats.sem(gaps))
    assert (paired["mean"], *paired["interval"]) == pytest.approx((sum(gaps) / 3, low, high))
    assert (paired["lower"], paired["higher"], paired["seeds"]) == (3, 0, 3)
    assert values["paired"]["baseline"] == "cross-entropy"
    assert "cross-entropy" not in values["paired"]["methods"]
    assert "teachers-mean" in values["paired"]["baselines"]


def test_report_baseline_is_first_method_if_cross_entropy_was_not_run(tmp_path: Path) -> None:
    write_seed(tmp_path, 0, {"feddf": scores(0.5), "knot": scores(0.4)})
    summary = summarize(load_results(tmp_path))
    assert summary.baseline == "feddf"
    actual = summary_to_dict(summary)["paired"]["methods"]["knot"]["semantic_distance"]
    assert actual["mean"] == pytest.approx(-0.1)
    assert actual["interval"] is None


def test_paired_difference_skips_seeds_with_missing_method(tmp_path: Path) -> None:
    write_seed(tmp_path, 0, {"cross-entropy": scores(0.5), "knot": scores(0.3)})
    write_seed(tmp_path, 1, {"cross-entropy": scores(0.9)})
    knot = summarize(load_results(tmp_path)).row("knot")
    assert knot is not None
    assert knot.metrics["semantic_distance"].values == (0.3, None)
    assert knot.paired["semantic_distance"].interval.mean == pytest.approx(-0.2)
    assert knot.paired["semantic_distance"].interval.num_seeds == 1


def test_summary_includes_per_client_metrics(five_seeds: Path) -> None:
    values = summary_to_dict(summarize(load_results(five_seeds)))
    results = [
        json.loads((five_seeds / str(seed) / "result.json").read_text()) for seed in range(5)
    ]
    actual = values["methods"]["knot/sum/size"]["clients"]["dvd"]["nll"]["values"]
    expected = [r["methods"]["knot/sum/size"]["clients"]["dvd"]["nll"] for r in results]
    assert actual == expected


def test_method_is_compared_with_its_entropy_matched_control(tmp_path: Path) -> None:
    rows = {"cross-entropy": 0.8, "knot": 0.4, "entropy-matched/knot": 0.5}
    for seed, step in enumerate((-0.01, 0.0, 0.01)):
        write_seed(tmp_path, seed, {name: scores(sd * (1 + step)) for name, sd in rows.items()})
    summary = summarize(load_results(tmp_path))
    (group,) = compare_with_controls(summary)
    value, _, difference, _ = group.rows[0].cells[0].numbers
    assert (value, difference) == pytest.approx((0.4, -0.1))


@pytest.mark.parametrize(("local", "gain"), [({}, 0.3), ({"local-only": scores(None, 0.8)}, -0.2)])
def test_headline_gives_gain_of_first_student_over_local_training(tmp_path, local, gain) -> None:
    teachers = {"teacher/a": scores(None, 0.2), "teacher/b": scores(None, 0.4)}
    students = {"knot": scores(None, 0.6), "cross-entropy": scores(None, 0.9)}
    write_seed(tmp_path, 0, students, baselines=teachers | local)
    (sentence,) = headline(summarize(load_results(tmp_path)))
    student, alone = map(float, re.findall(r"\d\.\d+", sentence))
    assert (student, student - alone) == pytest.approx((0.6, gain))


@pytest.mark.parametrize("metric", ["accuracy", "auroc"])
@pytest.mark.parametrize(("alone", "loses"), [(0.5, False), (0.62, False), (0.7, True)])
def test_clear_loss_to_the_clients_alone_is_reported(tmp_path, metric, alone, loses) -> None:
    student = scores(None) | {metric: 0.6, BOOTSTRAP_ERROR: {metric: 0.05}}
    baselines = {"local-only": scores(None) | {metric: alone}}
    write_seed(tmp_path, 0, {"knot": student}, baselines=baselines)
    notices = describe_loss_to_alone(summarize(load_results(tmp_path)))
    assert [notice.code for notice in notices] == ["loses_to_alone"] * loses
    trees = Notice("", code="trees_fit_better")
    notices += describe_loss_to_alone(summarize(load_results(tmp_path)), [trees])
    assert [notice.details["cause"] for notice in notices] == ["queries", "model"] * loses


def test_table_of_a_client_shows_its_own_teacher(tmp_path: Path) -> None:
    row = scores(None) | {"clients": {"a": scores(None), "b": scores(None)}}
    write_seed(tmp_path, 0, {"knot": row}, baselines={"teacher/a": row, "teacher/b": row})
    tables = client_tables(summarize(load_results(tmp_path)))
    names = {table.title: [row.name for row in table.rows] for table in tables}
    assert names == {name: ["federated student", f"teacher/{name}"] for name in "ab"}


def test_load_results_rejects_corrupt_or_incomplete_run(tmp_path: Path) -> None:
    write_seed(tmp_path, 0, {})
    (tmp_path / "0" / "result.json").write_text("{", encoding="utf-8")
    with raises(DataError, key="result", value=str(tmp_path / "0" / "result.json")):
        load_results(tmp_path)
    (tmp_path / "0" / "DONE").unlink()
    with raises(DataError, code="no_completed_run"):
        load_results(tmp_path)


def test_clients_named_differently_across_seeds_are_counted_once(tmp_path: Path) -> None:
    for seed, names in enumerate([("a", "b+c", "d"), ("a", "b+d", "c")]):
        write_seed(
            tmp_path,
            seed,
            {"knot": scores(0.5)},
            clients={name: {} for name in names},
            baselines={f"teacher/{name}": scores(0.5, 0.2 + 0.4 * seed) for name in names},
            bytes={name: {"up": 100 * (seed + 1)} for name in names},
        )
    results = load_results(tmp_path)
    assert mean_bytes_sent(results) == (300 + 600) / 2
    accuracies = {row.name: row.mean("accuracy") for row in summarize(results).baselines}
    assert accuracies == pytest.approx(
        {"teacher/a": 0.4, "teacher/b+c or b+d": 0.4, "teacher/c or d": 0.4}
    )
