"""End-to-end tests of privacy budgets, mechanisms, ledgers and privacy sweeps."""

import json
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import read_rows
from fedkd.app.cli.app import app
from fedkd.app.prepare.forecast.uploads import prediction_bytes
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import Scenario
from fedkd.app.sweep.privacy import trial_privacy
from fedkd.app.sweep.runner import run_sweep
from fedkd.app.sweep.sweep_plan import plan_sweep
from fedkd.errors import LedgerError, PolicyError
from fedkd.federation._flower.serde import decode_content
from fedkd.federation.privacy.accountant import PrivacyEvent, calibrate_noise
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.description import describe_guarantee, disclaimers, mechanism_label
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.federation.protocol.messages import parse_release
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import load_results
from tests.end_to_end.small import PowerCutError, power_cut, run, small, write_scenario
from tests.errors import codes, events, raises, run_cli
from tests.wire import expand, expand_bytes

BUDGET = 3.0
DELTA = 1e-5
ONE_METHOD = [{"name": "cross-entropy"}]
QUICK = {"model": "bow", "epochs": 1}


def budget_scenario(out: Path) -> Scenario:
    """Return a PATE scenario in which client 0 can afford only one of three chunks."""
    noise = calibrate_noise(lambda s: PrivacyEvent("gaussian", s / 2**0.5, 100), BUDGET, DELTA)
    return small(
        out,
        public=True,
        chunk_size=64,
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        teacher=QUICK,
        student=QUICK,
        method=ONE_METHOD,
        privacy={
            "mechanism": {"name": "pate", "num_teachers": 2, "noise_scale": noise},
            "override": [{"clients": [0], "epsilon": BUDGET}],
        },
    )


def client_name(folder: RunDirectory, index: int) -> str:
    return str(read_json(folder.client(index) / "client.json")["name"])


def epsilon_spent(folder: RunDirectory, index: int = 0) -> float:
    entries = read_ledger(folder.client(index) / "ledger.jsonl")
    return max(entry["epsilon_spent"] or 0.0 for entry in entries)


@pytest.fixture(scope="module")
def budget_run(tmp_path_factory) -> RunDirectory:
    return run(budget_scenario(tmp_path_factory.mktemp("capped")))


def test_client_stops_when_budget_is_exhausted_and_others_continue(budget_run):
    client = client_name(budget_run, 0)
    released = [
        e["request"] for e in read_ledger(budget_run.client(0) / "ledger.jsonl") if e["row_range"]
    ]
    assert released == [f"predict/transfer/{client}/0-64"]
    assert 0 < epsilon_spent(budget_run) < BUDGET
    (event,) = events(budget_run, event="budget exhausted")
    assert event["client"] == client
    assert event["request"] == f"predict/transfer/{client}/64-128"
    requested = [
        record["request"]
        for record in budget_run.records("wire")
        if record["client"] == client and record.get("direction") == "down"
    ]
    assert requested.count(f"predict/transfer/{client}/64-128") == 1, "no retry of a final refusal"
    assert f"predict/transfer/{client}/128-150" not in requested
    for index in (1, 2, 3):
        last = read_ledger(budget_run.client(index) / "ledger.jsonl")[-1]
        assert last["row_range"] == [128, 150]
        assert epsilon_spent(budget_run, index) > BUDGET
    assert "budget_exhausted" in codes(budget_run.warnings())
    assert any(client in warning for warning in read_json(budget_run.result)["warnings"])
    check_ledgers_match(compare_ledgers(budget_run.root))


@pytest.mark.parametrize(
    "message", [18, *(pytest.param(count, marks=pytest.mark.slow) for count in (14, 25))]
)
def test_resumed_run_spends_same_budget_as_uninterrupted_run(message, budget_run, tmp_path):
    scenario = budget_scenario(tmp_path)
    with pytest.raises(PowerCutError):
        run_scenario(scenario, on_message=power_cut(message))
    folder = run(scenario)
    assert 0 < epsilon_spent(folder) == epsilon_spent(budget_run) < BUDGET
    assert read_json(folder.result)["hashes"] == read_json(budget_run.result)["hashes"]
    assert compare_ledgers(folder.root).totals == compare_ledgers(budget_run.root).totals
    check_ledgers_match(compare_ledgers(folder.root))


@pytest.mark.slow
@pytest.mark.usefixtures("hard_labels")
def test_clients_send_only_predictions_and_metrics_under_every_mechanism(tmp_path):
    mechanisms = (
        {"name": "dp-sgd", "noise_multiplier": 2, "steps": 4},
        {"name": "pate", "noise_scale": 3, "num_teachers": 3},
        {"name": "hard-labels"},
        {"name": "none"},
    )
    messages: list[tuple[str, str, bytes]] = []
    overrides = [{"clients": [i], "mechanism": spec} for i, spec in enumerate(mechanisms)]
    scenario = small(
        tmp_path,
        public=True,
        teacher=QUICK,
        student=QUICK,
        method=ONE_METHOD,
        privacy={"override": overrides},
    )
    finished = run_scenario(
        scenario,
        on_message=lambda direction, sent, data: messages.append(
            (direction, sent.metadata.message_type, data)
        ),
    )
    folder = finished.seeds[0]
    up = [
        (kind, expand(decode_content(data)))
        for direction, kind, data in messages
        if direction == "up"
    ]
    mechanism_of = {client_name(folder, i): spec["name"] for i, spec in enumerate(mechanisms)}
    used = set()
    for kind, content in up:
        if kind == "train.step" and "release.arrays" in content:
            identifier = str(content.config_records["release.metadata"]["request_id"])
            release = parse_release(content, identifier)
            unprotected = mechanism_of[identifier.split("/")[2]] == "none"
            weights = {"log_odds", "class_prior"} if unprotected else set()
            assert set(release.arrays) == {"probs", *weights}
            used.add(release.mechanism)
        else:
            assert list(content.keys()) in (["metrics"], ["description"], ["refusal"])
    assert used == {"none" if spec["name"] == "dp-sgd" else spec["name"] for spec in mechanisms}
    stream = b"\0".join(expand_bytes(data) for *_, data in messages)
    for index in range(4):
        for text in read_rows(folder.client(index) / "private.jsonl")["text"]:
            assert text.encode() not in stream
    assert_no_weights_sent(folder, stream)
    comparison = compare_ledgers(folder.root)
    check_ledgers_match(comparison)
    bounded = {total.mechanism for total in comparison.totals if total.guarantee.unit}
    private = {"dp-sgd", "pate"}
    assert bounded == set(map(mechanism_label, {spec["name"] for spec in mechanisms} & private))


def assert_no_weights_sent(folder: RunDirectory, stream: bytes) -> None:
    from safetensors.numpy import load_file

    for file in folder.clients.rglob("*.safetensors"):
        for name, tensor in load_file(file).items():
            if tensor.dtype == np.float32 and tensor.size >= 8 and np.unique(tensor).size > 4:
                assert tensor.ravel()[:8].tobytes() not in stream, f"weights {name} leaked"


@pytest.mark.slow
def test_check_command_prints_guarantees_and_rejects_large_delta(tmp_path):
    privacy = {
        "epsilon": 3,
        "mechanism": {"name": "pate", "num_teachers": 2},
        "override": [{"clients": [1], "epsilon": 1}],
    }
    scenario = small(tmp_path, public=True, chunk_size=64, privacy=privacy)
    file = write_scenario(tmp_path / "noisy.toml", scenario)
    printed = CliRunner().invoke(app, ["check", str(file)])
    assert printed.exit_code == 0
    policies = [PrivacyPolicy(epsilon=e, mechanism=privacy["mechanism"]) for e in (1, 3)]
    guarantees = {describe_guarantee(policy) for policy in policies}
    assert len(guarantees) == 2
    for text in (*guarantees, *disclaimers(scenario.privacy)):
        assert "".join(text.split()) in "".join(printed.output.split())  # Ignore line wrapping.
    # No budget is spent on test set predictions.
    transfer_bytes = prediction_bytes(scenario.release, 150, 7, 64, masked=False)
    assert {client.sent_bytes for client in make_plan(scenario).clients} == {transfer_bytes}
    file.write_text(file.read_text().replace("epsilon = 3", "delta = 0.2\nepsilon = 3"))
    with raises(PolicyError, key="privacy.delta", value=0.2):
        run_cli("check", file)


def test_ledger_command_detects_modified_and_missing_entries(budget_run):
    printed = CliRunner().invoke(app, ["ledger", str(budget_run.root)])
    assert printed.exit_code == 0
    assert all(client_name(budget_run, index) in printed.output for index in range(4))
    file = budget_run.root / "ledger.jsonl"
    text = file.read_text()
    lines = text.splitlines()
    broken = json.loads(lines[5]) | {"wire_bytes": 1}
    file.write_text("\n".join([*lines[:5], json.dumps(broken), *lines[6:]]) + "\n")
    try:
        with raises(LedgerError, code="broken_chain", value=5):
            run_cli("ledger", budget_run.root)
        file.write_text("\n".join(lines[:-1]) + "\n")
        with raises(LedgerError, code="ledger_mismatch", mentions=json.loads(lines[-1])["request"]):
            run_cli("ledger", budget_run.root)
    finally:
        file.write_text(text)


@pytest.mark.slow
def test_privacy_sweep_reports_utility_epsilon_and_leakage(tmp_path):
    scenario = small(
        tmp_path, public=True, seeds=[0, 1], teacher=QUICK, student=QUICK, method=ONE_METHOD
    )
    grid = "privacy=[{}, {epsilon=3, mechanism={name='dp-sgd', steps=4}}]"
    plan = plan_sweep(
        write_scenario(tmp_path / "small.toml", scenario), ["run.baselines=false"], grid=[grid]
    )
    results = run_sweep(plan)
    page = results.report
    folders = (entry.trial.scenario.folder() for entry in results.trials)
    private, plain = (trial_privacy(load_results(f)).guarantee for f in folders)
    assert plain.unit is None and plain.epsilon is None
    assert 2.9 < private.epsilon <= 3
    columns = page.read_text().count("<th")
    seeds = [seed for trial in plan.trials for seed in trial.folders]
    before = [seed.result.stat().st_mtime_ns for seed in seeds]
    baselines = {"uniform_tv": 0.5, "constant_tv": 0.5}
    for index, seed in enumerate(seeds):
        audit = {
            "label_inference": {"a": {"tv": 0.1 * index} | baselines, "b": {"tv": 0.3} | baselines},
            "membership": {"a": {"confidence": {"auc": 0.6}, "other": {"auc": 0.5}}},
        }
        write_json(seed.root / "audit.json", audit)
    run_sweep(plan)
    assert [seed.result.stat().st_mtime_ns for seed in seeds] == before
    assert page.read_text().count("<th") == columns + 2
    audited = trial_privacy(load_results(plan.trials[0].scenario.folder())).leakage
    assert audited["label_tv"].mean == pytest.approx((0.15 + 0.2) / 2)
    assert audited["member_auc"].mean == pytest.approx(0.6)
