"""End-to-end tests of federated evaluation of the student on the clients' local test sets."""

from typing import Any

import pytest
from flwr.app import Context, Message

from clients.app import app
from fedkd._utils.files import read_json
from fedkd.app.report.federated_scores import client_evaluation_section
from fedkd.app.report.page import write_report
from fedkd.app.run.task_type import make_plan
from fedkd.errors import PolicyError, ScenarioError
from fedkd.federation.protocol.messages import metrics_content, parse_request
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import load_results
from tests.end_to_end.small import PowerCutError, brief, run, same_result, small
from tests.errors import raises

CLIENTS = {"count": 4, "partition": {"by": "domain"}, "evaluate_student": True}
METRICS = ("accuracy", "nll", "brier")
MAX_NOISE = 20  # in samples, or nats, of a client's sum


def check_metrics(folder: RunDirectory, missing: dict[str, list[str]]) -> None:
    """Assert that client-reported metrics match those computed centrally by the simulation."""
    result = read_json(folder.result)
    main = next(iter(result["methods"]))
    evaluation = result["client_evaluation"]
    assert evaluation.items() >= {"method": main, **missing}.items()
    reports = [client["student"] for client in result["clients"].values() if "student" in client]
    if reports:
        assert evaluation["scores"]["num_samples"] == sum(r["num_samples"] for r in reports)
    for name, client in result["clients"].items():
        assert ("student" in client) == all(name not in names for names in missing.values())
        if "student" in client:
            scores = result["methods"][main]["clients"][name]
            tolerance = MAX_NOISE / client["student"]["num_samples"]
            for key in METRICS:
                assert 0 < abs(client["student"][key] - scores[key]) < tolerance, key


@pytest.mark.slow
def test_client_metrics_match_central_evaluation_and_leave_results_unchanged(brief_run, tmp_path):
    folder = run(brief(tmp_path, clients=CLIENTS))
    check_metrics(folder, {"withheld": [], "absent": []})
    assert same_result(brief_run, folder)


@pytest.fixture(scope="module")
def restricted_run(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    """A run in which one client opts out of evaluation and another uses DP-SGD."""
    private = {"name": "dp-sgd", "noise_multiplier": 1.0, "steps": 2}
    override: list[dict[str, Any]] = [
        {"clients": ["work"], "allow": ["defaults", "-student_evaluation"]},
        {"clients": ["travel"], "mechanism": private},
    ]
    teacher = {"model": "bow", "num_features": 512, "epochs": 2}
    return run(
        small(
            tmp_path_factory.mktemp("restricted"),
            public=True,
            clients=CLIENTS,
            teacher=teacher,
            privacy={"override": override},
            method=[{"name": "cross-entropy"}],
        )
    )


@pytest.mark.slow
def test_privacy_policy_withholds_evaluation_metrics(restricted_run):
    check_metrics(restricted_run, {"withheld": ["travel"], "absent": ["work"]})
    assert read_json(restricted_run.client(2) / "student.json")["student"]["num_samples"] > 0
    assert not (restricted_run.client(3) / "student.json").exists()
    reported = [
        e["client"]
        for e in restricted_run.records("ledger")
        if e["request"].startswith("evaluation/")
    ]
    assert sorted(reported) == ["food", "music+sport"]
    assert any("privacy.statistics" in warning for warning in restricted_run.warnings())


@pytest.mark.slow
def test_report_names_clients_without_metrics(restricted_run):
    page = write_report(restricted_run.root.parent).read_text(encoding="utf-8")
    section = client_evaluation_section(load_results(restricted_run.root.parent))
    notes, table = section.split("<table")
    assert all(name in notes and f">{name}<" not in table for name in ("travel", "work"))
    assert ">food<" in table and "food" not in notes
    assert 'download="client-evaluation.csv"' in page


@pytest.mark.slow
def test_evaluation_survives_client_errors_invalid_metrics_and_server_crash(tmp_path):
    def is_evaluation(message: Message) -> bool:
        return str(parse_request(message.content)["request_id"]).startswith("evaluation/")

    def faulty_app(message: Message, context: Context) -> Message:
        request = parse_request(message.content).get("input"), context.node_config["partition-id"]
        if request == ("final_student", 3):
            raise RuntimeError("the disk is full")
        if is_evaluation(message) and context.node_config["partition-id"] == 2:
            return Message(metrics_content({"accuracy": 7.0}), reply_to=message)
        return app(message, context)

    def crash(direction: str, message: Message, data: bytes) -> None:
        if direction == "down" and is_evaluation(message):
            raise PowerCutError

    scenario = brief(tmp_path, clients=CLIENTS, method=[{"name": "cross-entropy"}])
    with pytest.raises(PowerCutError):
        run(scenario, tap=crash)
    folder = run(scenario, client_app=faulty_app)  # type: ignore[arg-type]
    check_metrics(folder, {"withheld": ["travel"], "absent": ["work"]})


@pytest.mark.slow
def test_secure_aggregation_reveals_only_the_pooled_metrics(tmp_path):
    method, privacy = [{"name": "cross-entropy"}], {"secure_aggregation": True}
    folder = run(brief(tmp_path, clients=CLIENTS, method=method, privacy=privacy))
    result = read_json(folder.result)
    assert not any("student" in client for client in result["clients"].values())
    for key in METRICS:
        tolerance = 2 * result["client_evaluation"]["noise_errors"][key]
        expected = pytest.approx(result["methods"]["cross-entropy"][key], abs=tolerance)
        assert result["client_evaluation"]["scores"][key] == expected
    assert not [e for e in folder.records("events") if e["event"] == "unusable reply"]


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_private_evaluation_is_noisy_and_charged_to_the_budget(secure, tmp_path):
    privacy = {"epsilon": 8.0, "secure_aggregation": secure, "statistics": [{"name": "evaluation"}]}
    changes = {"method": [{"name": "cross-entropy"}], "privacy": privacy}
    with raises(PolicyError, key="privacy.statistics", value="evaluation"):
        make_plan(small(tmp_path, **changes))
    folder = run(small(tmp_path, clients=CLIENTS, **changes))
    result = read_json(folder.result)
    evaluation = result["client_evaluation"]
    error = evaluation["scores"]["accuracy"] - result["methods"]["cross-entropy"]["accuracy"]
    assert 0 < abs(error) < 2 * evaluation["noise_errors"]["accuracy"] < 0.1
    charged = [e for e in folder.records("ledger") if e["client"] == "food" and e["epsilon_spent"]]
    spent = {entry["kind"]: entry["epsilon_spent"] for entry in charged}
    assert spent["hashed_words"] < 6 and 7.5 < spent["evaluation"] <= 8
    assert "±" in client_evaluation_section(load_results(folder.root.parent))


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"student": {"model": "transformer"}}, "student.model"),
        ({"method": [{"name": "lelp"}]}, "clients.evaluate_student"),
    ],
)
def test_client_evaluation_rejects_unsupported_students(changes, key, tmp_path):
    with raises(ScenarioError, key=key):
        make_plan(small(tmp_path, clients=CLIENTS, **changes))
