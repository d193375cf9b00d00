"""Privacy through the whole protocol: caps, kills, the wire under every mechanism, and a sweep."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from fedkd._flower.serde import decode_content
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.cli.app import app
from fedkd.experiment.runner import run_scenario
from fedkd.privacy.accountant import PrivacyEvent, calibrate_noise
from fedkd.privacy.ledger import read_ledger
from fedkd.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.protocol.messages import parse_release
from fedkd.report.results import load_results
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.sweep.plan import plan_sweep
from fedkd.sweep.privacy import privacy_utility
from fedkd.sweep.runner import run_sweep
from tests.system.small import PowerCutError, power_cut, run, small, write_scenario

CAP = 3.0
DELTA = 1e-5
ONE_METHOD = [{"name": "cross-entropy"}]
QUICK = {"model": "bow", "epochs": 1}


def capped(out: Path) -> Scenario:
    """Return four noisy clients, the first with a cap that two blocks of three would exceed."""
    noise = calibrate_noise(lambda s: PrivacyEvent("gaussian", s / 2**0.5, 100), CAP, DELTA)
    return small(
        out,
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        teacher=QUICK,
        student=QUICK,
        method=ONE_METHOD,
        privacy={
            "mechanism": {"name": "gaussian", "noise_scale": noise},
            "override": [{"clients": [0], "epsilon": CAP}],
        },
    )


def name_of(folder: RunDirectory, index: int) -> str:
    return str(read_json(folder.client(index) / "client.json")["name"])


def spent(folder: RunDirectory, index: int = 0) -> float:
    entries = read_ledger(folder.client(index) / "ledger.jsonl")
    return max(entry["epsilon_rdp"] or 0.0 for entry in entries)


@pytest.fixture(scope="module")
def whole(tmp_path_factory) -> RunDirectory:
    return run(capped(tmp_path_factory.mktemp("capped")))


def test_a_capped_client_stops_at_the_right_request_and_the_others_go_on(whole):
    client = name_of(whole, 0)
    own = [e["request"] for e in read_ledger(whole.client(0) / "ledger.jsonl") if e["row_range"]]
    assert own == [f"predict/transfer/{client}/0-64"]
    assert 0 < spent(whole) < CAP
    (event,) = [e for e in whole.records("events") if e["event"].startswith("client asked for no")]
    assert event["client"] == client
    assert event["request"] == f"predict/transfer/{client}/64-128"
    asked = [
        record["request"]
        for record in whole.records("wire")
        if record["client"] == client and record.get("direction") == "down"
    ]
    assert asked.count(f"predict/transfer/{client}/64-128") == 1, "no retry of a final refusal"
    assert f"predict/transfer/{client}/128-150" not in asked
    for index in (1, 2, 3):
        last = read_ledger(whole.client(index) / "ledger.jsonl")[-1]
        assert last["row_range"] == [128, 150]
        assert spent(whole, index) > CAP
    assert any(client in warning for warning in read_json(whole.result)["warnings"])
    check_ledgers_match(compare_ledgers(whole.root))


@pytest.mark.parametrize(
    "message", [18, *(pytest.param(one, marks=pytest.mark.slow) for one in (14, 25))]
)
def test_killed_and_resumed_it_stays_below_the_cap(message, whole, tmp_path):
    scenario = capped(tmp_path)
    with pytest.raises(PowerCutError):
        run_scenario(scenario, on_message=power_cut(message))
    folder = run(scenario)
    assert 0 < spent(folder) == spent(whole) < CAP
    assert read_json(folder.result)["hashes"] == read_json(whole.result)["hashes"]
    assert compare_ledgers(folder.root).totals == compare_ledgers(whole.root).totals
    check_ledgers_match(compare_ledgers(folder.root))


MIXTURES = (
    (
        {"name": "dp-sgd", "noise_multiplier": 2, "steps": 4},
        {"name": "pate", "noise_scale": 3, "num_teachers": 3},
        {"name": "randomized-response", "epsilon_per_query": 1},
        {"name": "laplace", "noise_scale": 0.5},
    ),
    (
        {"name": "gaussian", "noise_scale": 0.5, "clip_norm": 0.4},
        {"name": "temperature", "temperature": 3},
        {"name": "top-k", "k": 2},
        {"name": "rounding", "decimals": 1},
    ),
    ({"name": "argmax"}, {"name": "none"}, {"name": "none"}, {"name": "none"}),
)


@pytest.mark.parametrize(
    "mechanisms", [MIXTURES[0], *(pytest.param(m, marks=pytest.mark.slow) for m in MIXTURES[1:])]
)
def test_under_every_mechanism_only_releases_and_figures_cross(mechanisms, tmp_path):
    messages: list[tuple[str, str, bytes]] = []
    overrides = [{"clients": [i], "mechanism": own} for i, own in enumerate(mechanisms)]
    scenario = small(
        tmp_path, teacher=QUICK, student=QUICK, method=ONE_METHOD, privacy={"override": overrides}
    )
    finished = run_scenario(
        scenario,
        on_message=lambda way, sent, data: messages.append((way, sent.metadata.message_type, data)),
    )
    folder = finished.seeds[0]
    up = [(kind, decode_content(data)) for way, kind, data in messages if way == "up"]
    used = set()
    for kind, content in up:
        if kind == "query.predict" and "refusal" not in content:
            identifier = str(content.config_records["release.metadata"]["request_id"])
            release = parse_release(content, identifier)
            assert set(release.arrays) == {"probs"}
            used.add(release.mechanism)
        else:
            assert list(content.keys()) in (["metrics"], ["description"], ["refusal"])
    assert used == {"none" if own["name"] == "dp-sgd" else own["name"] for own in mechanisms}
    stream = b"\0".join(data for *_, data in messages)
    for index in range(4):
        for text in read_rows(folder.client(index) / "private.jsonl")["text"]:
            assert text.encode() not in stream
    check_weights(folder, stream)
    found = compare_ledgers(folder.root)
    check_ledgers_match(found)
    bounded = {total.mechanism for total in found.totals if total.guarantee.unit}
    assert bounded == {own["name"] for own in mechanisms} & {
        "dp-sgd",
        "pate",
        "randomized-response",
        "laplace",
        "gaussian",
    }


def check_weights(folder: RunDirectory, stream: bytes) -> None:
    from safetensors.numpy import load_file

    for file in folder.clients.rglob("*.safetensors"):
        for name, tensor in load_file(file).items():
            if tensor.dtype == np.float32 and tensor.size >= 8 and np.unique(tensor).size > 4:
                assert tensor.ravel()[:8].tobytes() not in stream, f"weights {name} crossed"


def test_the_check_says_what_is_guaranteed_and_what_is_not(tmp_path):
    privacy = {
        "epsilon": 3,
        "mechanism": {"name": "gaussian"},
        "override": [{"clients": [1], "epsilon": 1}],
    }
    file = write_scenario(tmp_path / "noisy.toml", small(tmp_path, privacy=privacy))
    printed = CliRunner().invoke(app, ["check", str(file)])
    assert printed.exit_code == 0
    assert "gaussian (negative baseline), epsilon 3 at delta 1e-05" in printed.output
    assert "gaussian (negative baseline), epsilon 1 at delta 1e-05" in printed.output
    assert "not claimed" in printed.output and "number of private rows" in printed.output
    assert "0 B for the public test set" in printed.output
    file.write_text(file.read_text().replace("epsilon = 3", "delta = 0.2\nepsilon = 3"))
    told = CliRunner().invoke(app, ["check", str(file)])
    assert told.exit_code != 0 and "1 / rows" in str(told.exception)


def test_the_ledger_command_agrees_and_tells_of_tampering(whole):
    printed = CliRunner().invoke(app, ["ledger", str(whole.root)])
    assert printed.exit_code == 0
    assert "both sides agree" in printed.output and "epsilon" in printed.output
    file = whole.root / "ledger.jsonl"
    text = file.read_text()
    lines = text.splitlines()
    broken = json.loads(lines[5]) | {"wire_bytes": 1}
    file.write_text("\n".join([*lines[:5], json.dumps(broken), *lines[6:]]) + "\n")
    try:
        told = CliRunner().invoke(app, ["ledger", str(whole.root)])
        assert told.exit_code != 0 and "entry 5" in str(told.exception)
        file.write_text("\n".join(lines[:-1]) + "\n")
        told = CliRunner().invoke(app, ["ledger", str(whole.root)])
        assert told.exit_code != 0 and "the server has no entry" in str(told.exception)
    finally:
        file.write_text(text)


@pytest.mark.slow
def test_privacy_sweep_reports_utility_epsilon_and_leakage(tmp_path):
    scenario = small(tmp_path, seeds=[0, 1], teacher=QUICK, student=QUICK, method=ONE_METHOD)
    grid = "privacy=[{}, {epsilon=3, mechanism={name='dp-sgd', steps=4}}]"
    plan = plan_sweep(write_scenario(tmp_path / "small.toml", scenario), grid=[grid])
    page = run_sweep(plan).folder / "report.html"
    plain, private = (privacy_utility(load_results(p.scenario.folder())) for p in plan.trials)
    assert plain.unit is None and plain.metrics["epsilon_rdp"] is None
    assert 2.9 < private.metrics["epsilon_rdp"].mean <= 3
    assert private.metrics["epsilon_pld"].mean <= private.metrics["epsilon_rdp"].mean
    panels = page.read_text().count("<svg")
    seeds = [seed for point in plan.trials for seed in point.folders]
    before = [seed.result.stat().st_mtime_ns for seed in seeds]
    blind = {"uniform_tv": 0.5, "constant_tv": 0.5}
    for number, seed in enumerate(seeds):
        audit = {
            "label_inference": {"a": {"tv": 0.1 * number} | blind, "b": {"tv": 0.3} | blind},
            "membership": {"a": {"confidence": {"auc": 0.6}, "other": {"auc": 0.5}}},
        }
        write_json(seed.root / "audit.json", audit)
    run_sweep(plan)
    assert [seed.result.stat().st_mtime_ns for seed in seeds] == before
    assert page.read_text().count("<svg") == panels + 2
    audited = privacy_utility(load_results(plan.trials[0].scenario.folder())).metrics
    assert audited["label_tv"].mean == pytest.approx((0.15 + 0.2) / 2)
    assert audited["member_auc"].mean == pytest.approx(0.6)
