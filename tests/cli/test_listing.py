"""``fedkd list`` and ``fedkd show``: which runs there are, and how far each is."""

from __future__ import annotations

import pytest

from fedkd.cli.listing import list_results, show
from fedkd.errors import DataError
from fedkd.experiment.listing import list_runs
from fedkd.run_directory import lock_run_directory
from fedkd.task import task_from_results
from tests.report.fake_run import write_fake_run


def test_states_follow_seeds_and_locks(tmp_path):
    done = write_fake_run(tmp_path / "runs/a/1", rows=60)
    stopped = write_fake_run(tmp_path / "runs/b/2", rows=60, seeds=(0, 1))
    runs = {run.folder: run for run in list_runs(tmp_path / "runs")}
    assert {folder: run.state for folder, run in runs.items()} == {
        done: "done",
        stopped: "stopped",
    }
    assert (runs[stopped].completed_seeds, runs[stopped].missing_seeds) == ((0, 1), (2, 3, 4))
    with lock_run_directory(done):
        assert list_runs(done)[0].state == "running"
    assert list_runs(done)[0].state == "done"


def test_the_headline_is_that_of_the_summary_with_and_without_the_file(tmp_path):
    folder = write_fake_run(tmp_path / "runs/a/1", rows=60)
    (run,) = list_runs(tmp_path / "runs")
    measured = run.best()
    assert measured is not None
    task_from_results(folder).write_report(folder)
    assert run.best() == measured
    task = task_from_results(folder)
    assert measured[0] in task.headline(task.load_metrics(folder))[0]


def test_list_and_show_print_where_a_run_lies_and_what_it_came_to(tmp_path, capsys):
    folder = write_fake_run(tmp_path / "runs/a/1", rows=60)
    list_results(tmp_path / "runs")
    assert str(folder) in capsys.readouterr().out
    show(tmp_path / "runs/a")
    output = capsys.readouterr().out
    assert "done, seeds 0, 1, 2, 3 and 4" in output and "knot/sum/size" in output


def test_a_run_without_a_finished_seed_is_shown_as_what_it_is(tmp_path, capsys):
    folder = write_fake_run(tmp_path / "runs/a/1", rows=60, seeds=(0,))
    (folder / "0/DONE").unlink()
    with lock_run_directory(folder):
        show(tmp_path / "runs/a")
    assert "running, no seed is finished; missing: 0, 1, 2, 3 and 4" in capsys.readouterr().out


def test_a_folder_that_is_missing_is_answered_with_the_nearest(tmp_path):
    (tmp_path / "runs").mkdir()
    with pytest.raises(DataError, match="runs'"):
        list_runs(tmp_path / "rnus")


def test_runs_of_one_scenario_are_told_apart_by_their_settings(tmp_path, capsys):
    for run, name, relative_reg in (("a/1", "a", 0.1), ("a/2", "a", 0.5), ("b/3", "b", 0.7)):
        file = write_fake_run(tmp_path / "runs" / run, rows=60, seeds=(0,)) / "0/scenario.toml"
        file.write_text(
            f'name = "{name}"\nseeds = [0]\n[[method]]\nrelative_reg = {relative_reg}\n'
        )
    list_results(tmp_path / "runs")
    told = {line for line in capsys.readouterr().out.splitlines() if "relative_reg" in line}
    folder = tmp_path / "runs/a"
    assert told == {
        f"{folder}/1  method.0.relative_reg=0.1",
        f"{folder}/2  method.0.relative_reg=0.5",
    }
