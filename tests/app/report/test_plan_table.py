"""Tests of the terminal layout of ``fedkd check``."""

from dataclasses import replace
from pathlib import Path

import pytest

from fedkd.app.report.terminal.dry_run import MAX_CLASSES, DryRun, PlannedClient, format_plan
from tests.end_to_end.small import small


def plan_with(tmp_path: Path, labels: int) -> DryRun:
    names = tuple(f"label-{index}" for index in range(labels))
    clients = tuple(
        PlannedClient(name, "bow", 1000, 200, tuple(range(labels)), 12_345)
        for name in ("food", "music and sport")
    )
    return DryRun(
        scenario=small(tmp_path),
        class_names=names,
        num_transfer=150,
        num_test=400,
        clients=clients,
        data=(("engine", "inline"),),
        releases=(("sends", "word " * 40),),
        students=(("knot", "probabilities"),),
        warnings=("something is odd",),
    )


@pytest.mark.parametrize("labels", [1, 7, MAX_CLASSES, MAX_CLASSES + 1])
def test_plan_tables_fit_80_columns_and_account_for_all_classes(
    tmp_path: Path, labels: int
) -> None:
    text = format_plan(plan_with(tmp_path, labels), width=80)
    assert max(len(line) for line in text.splitlines()) <= 80
    words = text.split()
    if labels == 1:  # the placeholder class of unlabeled documents
        assert "label-0" not in words
    elif labels <= MAX_CLASSES:
        assert {f"label-{index}" for index in range(labels)} <= set(words)
    else:
        assert {str(labels - 1), str(labels)} <= set(words)
        assert "label-0" not in words


def test_run_plan_text_is_wrapped_only_if_width_is_given(tmp_path: Path) -> None:
    plan = plan_with(tmp_path, 2)
    assert len(str(plan).splitlines()) < len(format_plan(plan, width=60).splitlines())
    assert "knot: probabilities" in str(plan)
    assert str(plan).endswith("something is odd")


@pytest.mark.parametrize("labels", [2, MAX_CLASSES + 1])
def test_clients_without_known_data_have_no_count_columns(tmp_path: Path, labels: int) -> None:
    clients = (PlannedClient("north", "frozen", 0, 0, (0,) * labels, 12_345),)
    lines = format_plan(replace(plan_with(tmp_path, labels), clients=clients)).splitlines()
    assert ["client", "teacher", "sends"] in [line.split() for line in lines]


def test_plan_groups_its_headings_and_omits_limits_that_nobody_sets(tmp_path):
    releases = (("sends", "a"), ("", "b"), ("limits", "c"), ("step", "d"), ("sends", "e"))
    plan = DryRun(small(tmp_path), (), 0, 0, (), (), releases, (), ())
    assert format_plan(plan).split()[-7:] == ["sends", "a", "b", "sends", "e", "step", "d"]
    limited = replace(plan, scenario=small(tmp_path, privacy={"max_queries": 9999}))
    assert format_plan(limited).split()[-4:] == ["limits", "c", "step", "d"]
