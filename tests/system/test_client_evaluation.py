"""The finished student is measured at the clients, and none of them can end the run by that."""

from __future__ import annotations

from typing import Any

import pytest
from flwr.app import Context, Message

from clients.app import app
from fedkd._utils.files import read_json
from fedkd.errors import ScenarioError
from fedkd.protocol.messages import metrics_content
from fedkd.report.page import write_report
from fedkd.run_directory import RunDirectory
from fedkd.task import make_plan
from tests.system.small import PowerCutError, run, same_result, small

CLIENTS = {"count": 4, "partition": {"by": "domain"}, "evaluate_student": True}


def check_figures(folder: RunDirectory, silent: dict[str, list[str]]) -> None:
    """Check that clients tell what the server of a simulation finds on their test rows."""
    result = read_json(folder.result)
    main = next(iter(result["methods"]))
    assert result["client_evaluation"] == {"method": main, **silent}
    for name, client in result["clients"].items():
        assert ("student" in client) == all(name not in names for names in silent.values())
        if "student" in client:
            scores = result["methods"][main]["clients"][name]
            told = {key: client["student"][key] for key in ("accuracy", "macro_f1", "nll", "ece")}
            assert told == pytest.approx({key: scores[key] for key in told}, abs=6e-4)


def test_clients_find_what_a_simulation_knows_and_nothing_else_changes(honest, tmp_path):
    folder = run(small(tmp_path, clients=CLIENTS))
    check_figures(folder, {"withheld": [], "absent": []})
    assert same_result(honest, folder)


@pytest.fixture(scope="module")
def reserved(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """A run with a client that takes no student, and one whose guarantee covers no average."""
    private = {"name": "dp-sgd", "noise_multiplier": 1.0, "steps": 2, "sample_rate": 0.1}
    override: list[dict[str, Any]] = [
        {"clients": ["work"], "allow_student_evaluation": False},
        {"clients": ["travel"], "mechanism": private},
    ]
    teacher = {"model": "bow", "num_features": 512, "epochs": 2}
    return run(
        small(
            tmp_path_factory.mktemp("reserved"),
            clients=CLIENTS,
            teacher=teacher,
            privacy={"override": override},
            method=[{"name": "cross-entropy"}],
        )
    )


def test_who_may_not_tell_keeps_the_figures(reserved):
    check_figures(reserved, {"withheld": ["travel"], "absent": ["work"]})
    assert read_json(reserved.client(2) / "student.json")["student"]["num_samples"] > 0
    assert not (reserved.client(3) / "student.json").exists()
    told = [e["client"] for e in reserved.records("ledger") if e["request"].startswith("student/")]
    assert sorted(told) == ["food", "music+sport"]


def test_report_says_who_told_nothing(reserved):
    page = write_report(reserved.root.parent).read_text(encoding="utf-8")
    assert "1 of 4 clients measured it and kept the figures: travel." in page
    assert "1 of 4 clients took no student: work." in page
    assert "Accuracy alone" in page


def test_neither_silence_nor_nonsense_nor_a_stop_ends_the_run(tmp_path):
    def gone(message: Message, context: Context) -> Message:
        asked = message.metadata.message_type, context.node_config["partition-id"]
        if asked == ("query.send_student", 3):
            raise RuntimeError("the disk is full")
        if asked == ("evaluate.student", 2):
            return Message(metrics_content({"accuracy": 7.0}), reply_to=message)
        return app(message, context)

    def cut(direction: str, message: Message, data: bytes) -> None:
        if message.metadata.message_type == "evaluate.student":
            raise PowerCutError

    scenario = small(tmp_path, clients=CLIENTS, method=[{"name": "cross-entropy"}])
    with pytest.raises(PowerCutError):
        run(scenario, tap=cut)
    folder = run(scenario, client_app=gone)  # type: ignore[arg-type]
    check_figures(folder, {"withheld": ["travel"], "absent": ["work"]})


def test_clients_of_a_secure_aggregation_are_asked_for_no_figures(tmp_path):
    method, privacy = [{"name": "cross-entropy"}], {"secure_aggregation": True}
    folder = run(small(tmp_path, clients=CLIENTS, method=method, privacy=privacy))
    check_figures(folder, {"withheld": ["food", "music+sport", "travel", "work"], "absent": []})
    assert not [e for e in folder.records("events") if e["event"] == "unusable reply"]


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"student": {"model": "transformer"}}, "one of bow, encoder, mlp, static"),
        ({"method": [{"name": "lelp"}]}, "several outputs a label"),
        ({"topics": {}, "method": [{"name": "topics"}]}, "clients measure no student"),
    ],
)
def test_students_that_cannot_be_measured_there_are_refused(changes, reason, tmp_path):
    with pytest.raises(ScenarioError, match=reason):
        make_plan(small(tmp_path, clients=CLIENTS, **changes))
