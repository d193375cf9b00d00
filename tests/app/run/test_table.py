"""Any algorithms share one table, on the same rows, and its columns mean the same in every row."""

import re
import sys
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd._utils.files import read_json
from fedkd.app.sweep.page import print_sweep_table
from fedkd.data.samples import Samples
from fedkd.errors import ArgumentError, ScenarioError
from fedkd.results.formatting import format_model
from tests.app.run.scores import CLIENT_COLUMNS, CNN, accuracies, left_models, skewed_digits
from tests.callbacks import History
from tests.errors import raises, run_cli
from tests.shell import assert_ends_with_table

ROOT = Path(__file__).parents[3]
COLUMNS = ["student_accuracy", *CLIENT_COLUMNS]
FD = {"name": "fd", "rounds": 2, "epochs": 1}
FEDMD = {"name": "fedmd", "rounds": 2, "digest_epochs": 1, "revisit_epochs": 1}
PLUGIN = {"name": "take-turns", "display_name": "mine"}
ALONE = {"baseline": [{"name": "local-only"}], "teacher": CNN | {"max_steps": 30}}
PUBLIC = {"data.transfer": {"from": "train", "max_samples": 60}}


@pytest.fixture(scope="module")
def history():
    return History()


@pytest.fixture(scope="module")
def mixed(tmp_path_factory, history):
    algorithms = [PLUGIN, {"name": "one-shot"}, FEDMD, FD]
    scenario = skewed_digits(tmp_path_factory.mktemp("table"), algorithms, method="knot", **ALONE)
    return fedkd.run(scenario, callbacks=[history])


def rows_of(run):
    files = sorted([*run.clients.glob("*/private.jsonl"), *run.clients.glob("*/test.jsonl")])
    return [Samples.read(file).inputs.content_keys() for file in files]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "has_student", "model_dir"),
    [
        ("one-shot", True, ""),
        ("fedmd", True, "personal"),
        ("fd", False, "model"),
        ("mine", False, "model"),
    ],
)
def test_columns_are_the_scores_of_the_saved_models(mixed, history, name, has_student, model_dir):
    (run,) = mixed.experiment(name).seeds
    assert rows_of(run) == rows_of(mixed.seeds[0])
    expected = np.full(3, np.nan)
    if has_student:
        expected[0] = accuracies(run, [run.root / "student"])[0, 1]
    if model_dir:
        expected[1:] = accuracies(run, left_models(run, model_dir)).mean(axis=0)
        np.testing.assert_allclose(mixed.experiment(name).client_metrics.mean(), expected[1:])
    np.testing.assert_allclose(mixed.table.loc[name, COLUMNS], expected)
    np.testing.assert_allclose(mixed.metrics.accuracy.get(name, np.nan), expected[0])
    curve = mixed.history[mixed.history.name == name]
    np.testing.assert_allclose(curve[COLUMNS].iloc[-1], expected)
    rounds = [metrics.round for metrics in history.rounds if metrics.name == name]
    assert rounds == curve["round"].tolist() == ([1, 2] if model_dir else [1])
    assert mixed.table.rounds[name] == len(rounds)
    stored = read_json(mixed.folder / "summary.json")["table"][name]
    np.testing.assert_allclose(
        [stored[c]["mean"] if stored[c] else np.nan for c in COLUMNS], expected
    )


@pytest.mark.parametrize(("name", "model_dir"), [("fedmd", "personal"), ("fd", "model")])
def test_pooled_accuracy_counts_each_own_test_sample_once(mixed, name, model_dir):
    (run,) = mixed.experiment(name).seeds
    sizes = [len(Samples.read(file).label) for file in sorted(run.clients.glob("*/test.jsonl"))]
    own = accuracies(run, left_models(run, model_dir))[:, 0]
    expected = own @ sizes / sum(sizes)
    assert expected != pytest.approx(own.mean())
    assert mixed.table.client_pooled_accuracy[name] == pytest.approx(expected)
    curve = mixed.history[mixed.history.name == name]
    assert curve.client_pooled_accuracy.iloc[-1] == pytest.approx(expected)


@pytest.mark.slow
def test_spread_over_seeds_is_the_standard_deviation(tmp_path, capsys):
    result = fedkd.run(skewed_digits(tmp_path, [FD, PLUGIN], seeds=[0, 1]))
    first, second = result.history.query("name == 'fd' and round == 2").client_all_accuracy
    std = abs(first - second) / np.sqrt(2)
    assert result.table.client_all_accuracy_std["fd"] == pytest.approx(std) != 0
    run_cli("report", result.folder)
    printed = capsys.readouterr().out
    cell = f"{(first + second) / 2:.3f} ± {std:.3f}"
    assert cell in printed and cell in result.report.read_text("utf-8").replace("<wbr>", "")
    table = [line for line in printed.splitlines() if line.startswith(("fd ", "mine "))]
    assert len(table) == 4 and max(map(len, table)) <= 80


def test_metrics_name_each_mean_over_clients_as_such(mixed):
    accuracy = mixed.metrics.accuracy
    table = mixed.table
    np.testing.assert_allclose(accuracy.reindex(table.index), table.student_accuracy)
    np.testing.assert_allclose(
        accuracy.reindex("clients/" + table.index), table.client_all_accuracy
    )
    rows = accuracy.filter(like="clients/").index
    assert set(rows) == {"clients/local-only", "clients/fedmd", "clients/fd", "clients/mine"}


def test_upload_is_all_that_clients_sent_except_for_evaluation(mixed):
    (run,) = mixed.experiment("fedmd").seeds
    sent = [record for record in run.records("wire") if record.get("direction") == "up"]
    training = [r for r in sent if "/test/" not in r["request"] and "evaluat" not in r["request"]]
    assert len(training) < len(sent)
    assert mixed.table.upload["fedmd"] == sum(record["bytes"] for record in training)


@pytest.mark.slow
def test_terminal_and_report_show_the_table(mixed, capsys):
    assert list(mixed.table.index) == [
        "local-only",
        "one-shot",
        "fedmd",
        "mine",
        "fd",
        "centralized",
    ]
    run_cli("report", mixed.folder)
    scores, costs = re.findall(r"^fd .*", capsys.readouterr().out, re.MULTILINE)
    row = mixed.table.loc["fd"]
    assert scores.split()[1:] == ["–", *(f"{x:.3f}" for x in row.filter(regex="client.*accuracy"))]
    assert costs.split()[1:4] == ["2", f"{row.client_steps:.0f}", "0"]
    assert 'download="algorithms.csv"' in mixed.report.read_text("utf-8")
    with raises(ArgumentError, key="name"):
        mixed.experiment("fedavg")


@pytest.mark.slow
def test_rows_do_not_depend_on_their_neighbors(mixed, tmp_path):
    scenario = skewed_digits(tmp_path, [FD, PLUGIN], **ALONE)
    table = fedkd.run(scenario, PUBLIC).table
    assert list(table.index) == ["local-only", "fd", "mine"]
    pd.testing.assert_frame_equal(table[COLUMNS], mixed.table.loc[table.index, COLUMNS])
    (all_private,) = fedkd.run(skewed_digits(tmp_path, PLUGIN)).seeds
    assert rows_of(all_private) != rows_of(mixed.seeds[0])


@pytest.mark.slow
def test_local_only_trains_each_clients_own_model(mixed, tmp_path):
    untrained = {"teacher.override": [{"clients": [1], "learning_rate": 1e-9}]}
    result = fedkd.run(skewed_digits(tmp_path, PLUGIN, **ALONE), PUBLIC | untrained)
    before, after = (
        read_json(r.seeds[0].result)["baselines"]["local-only"]["clients"] for r in (mixed, result)
    )
    assert after["client-0"] == before["client-0"]
    assert after["client-1"]["accuracy"] < before["client-1"]["accuracy"] - 0.1


@pytest.mark.slow
def test_sweep_over_algorithms_has_the_rows_of_their_list(mixed, tmp_path):
    scenario = skewed_digits(tmp_path, FD, method="knot", **ALONE)
    del scenario["method"]
    results = fedkd.sweep(scenario, {"algorithm": [FD, FEDMD]})
    table = results.table.drop_duplicates("name").set_index("name")
    assert {"fd", "fedmd", "local-only"} <= set(table.index)
    pd.testing.assert_frame_equal(table[COLUMNS], mixed.table.loc[table.index, COLUMNS])


@pytest.mark.slow
def test_sweep_refuses_a_student_that_no_trial_has(tmp_path):
    with raises(ScenarioError, key="student", code="unused_key"):
        fedkd.sweep(skewed_digits(tmp_path, FD, student=CNN), {"algorithm": [FD, PLUGIN]})


def test_algorithm_cannot_take_the_name_of_a_baseline(tmp_path):
    with raises(ScenarioError, key="algorithm.0", value="local-only"):
        fedkd.plan(skewed_digits(tmp_path, FD | {"display_name": "local-only"}))


@pytest.mark.slow
def test_server_takes_the_same_rows_from_every_algorithm(mixed, tmp_path):
    scenario = skewed_digits(
        tmp_path, [{"name": "one-shot"}, FD], method="knot", teacher=ALONE["teacher"]
    )
    result = fedkd.run(scenario, {"server.max_samples": 50, "run.baselines": False})
    (run,) = result.experiment("fd").seeds
    assert rows_of(run) == rows_of(result.seeds[0]) != rows_of(mixed.seeds[0])


@pytest.mark.slow
@pytest.mark.long
def test_bundled_sweep_gives_one_table_and_one_plot(tmp_path, capsys):
    reduced = {f"algorithm.{index}.rounds": 2 for index in (0, *range(2, 8))}  # 1 has one round
    reduced |= {"teacher.max_steps": 5, "student.max_steps": 5, "run.output_dir": str(tmp_path)}
    reduced |= {"clients.count": 2, "teacher.override": [], "data.transfer.max_samples": 60}
    results = fedkd.sweep("compare-algorithms", {"clients.partition.alpha": [1.0]}, reduced)
    names = {"anchored", "knot-paper", "fedmd", "ds-fl", "fd", "fedproto", "co-training"}
    names |= {"local-only", "no-exchange"}
    assert set(results.table.name) == names | {"centralized"}
    curves = results.grid_curves.by_model("")
    assert {name.removeprefix("clients/") for name in curves} == set(results.table.name)
    (point,) = curves["clients/fd"]
    table = results.table.set_index("name")
    assert point.stats.interval.mean == pytest.approx(table.client_all_accuracy["fd"])
    panels = results.plot_rounds().axes
    assert {line.get_label() for panel in panels for line in panel.lines} == set(
        map(format_model, names)
    )
    (line,) = (line for line in panels[3].lines if line.get_label() == "fd")
    means = results.history.query("name == 'fd'").groupby("round").client_all_accuracy.mean()
    np.testing.assert_allclose(line.get_ydata(), means)
    capsys.readouterr()
    print_sweep_table(results)
    *lines, _paths = capsys.readouterr().out.splitlines()  # A path is never wrapped.
    assert max(map(len, lines)) <= 80


@pytest.mark.slow
@pytest.mark.long
def test_tutorial_prints_its_output_and_the_shipped_callback_logs_rounds(
    tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    tensorboard = Mock()
    monkeypatch.setitem(sys.modules, "torch.utils.tensorboard", tensorboard)
    page = (ROOT / "docs/comparing.md").read_text("utf-8")
    names = {}
    for language, title, text in re.findall(
        r'^```(\w+)(?: title="(.+?)")?\n(.*?)^```', page, re.S | re.M
    ):
        if language == "toml":
            Path(title).write_text(text, "utf-8")
        elif language == "text":
            assert_ends_with_table(capsys.readouterr().out, text, tolerance=0.05)
        elif language == "python":
            exec(text, names)
    exec((ROOT / "examples/tensorboard_callback.py").read_text("utf-8"), {})
    writer = tensorboard.SummaryWriter.return_value
    assert writer.add_scalar.call_count == 2 * 3 * 2  # algorithms, rounds and client columns
    assert writer.close.call_count == 2
