"""``fedkd compare``: paired differences between runs, and input validation."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from fedkd.app.cli.compare import compare
from fedkd.app.experiment.comparison import compare_settings, load_runs
from fedkd.app.report.comparison import compare_runs
from fedkd.app.report.comparison_page import comparison_page, describe_comparison
from fedkd.errors import DataError
from tests.errors import codes, raises
from tests.report.fake_run import write_fake_run

METHODS = ("cross-entropy", "knot/sum/size")


def increase_accuracy(folder: Path, gain: float) -> Path:
    """Increase every accuracy by ``gain``, plus a small seed-dependent offset."""
    for file in folder.glob("*/result.json"):
        result = json.loads(file.read_text())
        for index, row in enumerate(result["methods"].values()):
            row["accuracy"] += gain + 1e-3 * (result["seed"] % 2) * (index + 1)
        file.write_text(json.dumps(result))
    return folder


def test_run_compared_with_itself_has_zero_differences(five_seeds):
    students = compare_runs(load_runs([five_seeds, five_seeds]))
    compared = [student for student in students if student.run == "B"]
    assert len(compared) == 5
    for student in compared:
        assert student.compared_to == student.name
        assert {d.interval.mean for d in student.differences.values()} == {0.0}
        assert set(student.p_values.values()) == {1.0}


def test_metric_differences_between_runs_are_paired_by_seed(tmp_path):
    first = write_fake_run(tmp_path / "one", seeds=(0, 1, 2, 3), methods=METHODS, rows=60)
    second = write_fake_run(tmp_path / "two", seeds=(2, 3, 9), methods=METHODS, rows=60)
    runs = load_runs([first, increase_accuracy(second, 0.1)])
    for student in compare_runs(runs):
        if student.run == "B":
            difference = student.differences["accuracy"]
            assert difference.interval.num_seeds == difference.num_higher == 2
            assert difference.interval.mean == pytest.approx(0.1, abs=2e-3)


def test_p_values_are_holm_corrected_across_students(tmp_path):
    first = write_fake_run(tmp_path / "one", methods=METHODS, rows=60)
    second = write_fake_run(tmp_path / "two", methods=METHODS, rows=60)
    students = compare_runs(load_runs([first, increase_accuracy(second, 0.05)]))
    compared = students[len(METHODS) :]
    raw = [student.differences["accuracy"].p_value for student in compared]
    adjusted = [student.p_values["accuracy"] for student in compared]
    assert min(adjusted) == len(METHODS) * min(raw)
    assert all(corrected >= p for corrected, p in zip(adjusted, raw, strict=True))


def test_method_absent_from_first_run_is_compared_with_the_baseline(tmp_path):
    first = write_fake_run(tmp_path / "one", methods=METHODS, rows=60)
    second = write_fake_run(tmp_path / "two", methods=("feddf",), rows=60)
    *_, student = compare_runs(load_runs([first, second]))
    assert (student.name, student.compared_to) == ("feddf", "cross-entropy")


def test_runs_without_a_common_seed_have_no_differences(tmp_path):
    first = write_fake_run(tmp_path / "one", seeds=(0,), methods=METHODS, rows=60)
    second = write_fake_run(tmp_path / "two", seeds=(1,), methods=METHODS, rows=60)
    runs = load_runs([first, second])
    students = compare_runs(runs)
    assert not any(student.differences for student in students)
    assert codes(describe_comparison(runs, students)) == ["no_common_seed"]


def test_comparison_rejects_different_test_sets_and_a_single_run(tmp_path, five_seeds):
    other = write_fake_run(tmp_path / "other", methods=METHODS, rows=60)
    for file in other.glob("*/scenario.toml"):
        file.write_text(file.read_text().replace("amazon_stars", "sst5"))
    with raises(
        DataError, code="test_set_mismatch", mentions=["data.source", "amazon_stars", "sst5"]
    ):
        load_runs([five_seeds, other])
    with raises(DataError, key="runs", value=[str(five_seeds)]):
        load_runs([five_seeds])


def test_comparison_page_lists_differing_settings_and_escapes_paths(tmp_path, five_seeds):
    other = write_fake_run(tmp_path / "other", methods=METHODS, rows=60)
    for file in other.glob("*/scenario.toml"):
        file.write_text(file.read_text() + "\n[teacher]\nepochs = 7\n")
    runs = load_runs([five_seeds, other])
    settings = compare_settings(runs)
    assert settings == {"teacher.epochs": ("absent", "7")}
    lines = [(key, *values) for key, values in settings.items()]
    page = comparison_page(runs, compare_runs(runs), lines, {"A": "runs/a", "B": "runs/<b>"})
    assert "teacher.epochs" in page and "runs/&lt;b&gt;" in page


def test_compare_skips_reports_and_sweep_directories(tmp_path, capsys):
    for name in ("1", "2"):
        write_fake_run(tmp_path / "a" / name, methods=METHODS, rows=60)
    (tmp_path / "a/report.html").touch()
    (tmp_path / "a/sweep").mkdir()
    (tmp_path / "a/sweep/sweep.json").touch()
    compare(sorted((tmp_path / "a").iterdir()))
    runs = load_runs([tmp_path / "a/1", tmp_path / "a/2"])
    verdict = describe_comparison(runs, compare_runs(runs))[0]
    assert codes([verdict]) == ["no_significant_difference"]
    assert verdict in (tmp_path / "a/comparison.html").read_text()
    assert verdict in " ".join(capsys.readouterr().out.split())
