"""``fedkd list`` and ``fedkd show``: run discovery and status."""

from __future__ import annotations

from fedkd.app.cli.listing import list_results, show
from fedkd.app.experiment.listing import list_runs
from fedkd.app.tasks.task_type import task_from_results
from fedkd.errors import DataError
from fedkd.federation.run_directory import lock_run_directory
from tests.errors import raises
from tests.report.fake_run import write_fake_run


def test_run_state_reflects_completed_seeds_and_the_lock(tmp_path):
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


def test_best_method_is_that_of_the_summary(tmp_path):
    folder = write_fake_run(tmp_path / "runs/a/1", rows=60)
    (run,) = list_runs(tmp_path / "runs")
    best = run.best()
    assert best is not None
    assert best[0] == task_from_results(folder).load_metrics(folder).best.name


def test_list_and_show_print_the_run_path_status_and_methods(tmp_path, capsys):
    folder = write_fake_run(tmp_path / "runs/a/1", rows=60)
    list_results(tmp_path / "runs")
    assert str(folder) in capsys.readouterr().out
    show(tmp_path / "runs/a")
    output = capsys.readouterr().out
    (run,) = list_runs(folder)
    assert (run.state, run.completed_seeds) == ("done", (0, 1, 2, 3, 4))
    assert run.describe() in output and "knot/sum/size" in output


def test_show_prints_the_status_of_a_run_without_completed_seeds(tmp_path, capsys):
    folder = write_fake_run(tmp_path / "runs/a/1", rows=60, seeds=(0,))
    (folder / "0/DONE").unlink()
    with lock_run_directory(folder):
        show(tmp_path / "runs/a")
        (run,) = list_runs(folder)
    assert (run.state, run.completed_seeds, run.missing_seeds) == ("running", (), (0, 1, 2, 3, 4))
    assert run.describe() in capsys.readouterr().out


def test_list_suggests_the_closest_existing_directory(tmp_path):
    (tmp_path / "runs").mkdir()
    with raises(DataError, key="folder", suggestion=str(tmp_path / "runs")):
        list_runs(tmp_path / "rnus")


def test_list_prints_settings_that_differ_between_runs_of_a_scenario(tmp_path, capsys):
    for run, name, relative_reg in (("a/1", "a", 0.1), ("a/2", "a", 0.5), ("b/3", "b", 0.7)):
        file = write_fake_run(tmp_path / "runs" / run, rows=60, seeds=(0,)) / "0/scenario.toml"
        file.write_text(
            f'name = "{name}"\nseeds = [0]\n[[method]]\nrelative_reg = {relative_reg}\n'
        )
    list_results(tmp_path / "runs")
    lines = {line for line in capsys.readouterr().out.splitlines() if "relative_reg" in line}
    folder = tmp_path / "runs/a"
    assert lines == {
        f"{folder}/1  method.0.relative_reg=0.1",
        f"{folder}/2  method.0.relative_reg=0.5",
    }
