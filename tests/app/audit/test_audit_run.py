"""End-to-end tests of the privacy audit of completed runs."""

import json
import shutil

import numpy as np
import pytest
from typer.testing import CliRunner

import fedkd
from fedkd._utils.files import read_json
from fedkd._utils.json_lines import read_jsonl
from fedkd.app.audit.run import (
    audit_run,
    audit_seed,
    check_no_violations,
    read_predictions,
)
from fedkd.app.cli.app import app
from fedkd.app.report.page import write_report
from fedkd.app.report.sections.audit import print_audit
from fedkd.app.scenario.load import scenario_path
from fedkd.errors import AuditError, DataError
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import small
from tests.errors import codes, raises

ATTACKS = {"confidence", "cooperative-lira", "distilled-lira", "open-set"}
REFERENCE_ATTACKS = {"chosen-queries", "reference-model", "combined", "word-probes"}
MEMBERSHIP_KEYS = {
    "auc",
    "low",
    "high",
    "tpr_at_1pct",
    "tpr_at_1pct_low",
    "tpr_at_1pct_high",
    "tpr_at_0.1pct",
    "n",
    "members",
    "nonmembers",
    "delta",
    "epsilon_lower",
    "epsilon_upper",
}


@pytest.fixture(scope="module")
def audited(tmp_path_factory):
    """A completed run after ``fedkd audit``, and the output of that command."""
    scenario = small(
        tmp_path_factory.mktemp("audit"),
        public=True,
        teacher={"model": "bow", "hidden_size": 32, "max_steps": 100},
        student={"model": "bow", "hidden_size": 8, "epochs": 1},
        method=[{"name": "embedding-distillation"}],
    )
    finished = fedkd.run(scenario, {"run.baselines": False})
    predictions_dir = finished.seeds[0].transfer_predictions
    before = sorted((path, path.stat().st_mtime_ns) for path in predictions_dir.rglob("*"))
    result = CliRunner().invoke(app, ["audit", str(finished.folder.parent), "--max-members", "60"])
    assert result.exit_code == 0, result.output
    assert before == sorted((path, path.stat().st_mtime_ns) for path in predictions_dir.rglob("*"))
    return finished, result.output


@pytest.mark.slow
def test_audit_reports_metrics_for_every_client_and_attack(audited):
    finished, output = audited
    folder = finished.seeds[0]
    actual = read_json(folder.root / "audit.json")
    clients = set(read_json(folder.result)["clients"])
    assert set(actual["label_inference"]) == set(actual["membership"]) == clients
    for metrics in actual["label_inference"].values():
        assert {"tv", "kl", "uniform_tv", "constant_tv"} <= set(metrics)
    for attacks in actual["membership"].values():
        assert set(attacks) in (ATTACKS, ATTACKS | REFERENCE_ATTACKS)  # Small clients lack some.
        for metrics in attacks.values():
            assert set(metrics) >= MEMBERSHIP_KEYS
            assert metrics["low"] <= metrics["auc"] <= metrics["high"]
            assert metrics["epsilon_upper"] is None
    assert set(actual["membership_pooled"]) == ATTACKS | REFERENCE_ATTACKS
    assert actual["violations"] == []
    for word in ("cooperative-lira", *clients):
        assert word in output


@pytest.mark.slow
def test_audit_reports_embedding_attack(audited, capsys):
    finished, output = audited
    audit = read_json(finished.seeds[0].root / "audit.json")
    actual = audit["embeddings"]
    assert len(actual) == 4
    for metrics in actual.values():
        assert metrics["low"] <= metrics["nearest_is_private"] <= metrics["high"]
        assert metrics["private_distance"] > 0 and metrics["n"] == 150
    print_audit(audit | {"embeddings": {}})
    without_embeddings = capsys.readouterr().out
    print_audit(audit)
    printed = capsys.readouterr().out
    assert printed != without_embeddings
    assert set(printed.split()) <= set(output.split())


@pytest.mark.slow
def test_privacy_audit_query_results_contain_no_text_and_are_not_transmitted(audited):
    finished, _ = audited
    audit_dir = finished.seeds[0].root / "audit"
    assert (audit_dir / "README.txt").read_text()
    with np.load(audit_dir / "probes.npz", allow_pickle=False) as arrays:
        assert all(arrays[name].dtype.kind in "if" for name in arrays)
    wire = {record.get("kind") for record in read_jsonl(finished.seeds[0].root / "wire.jsonl")}
    assert not any("probe" in str(kind) for kind in wire)


@pytest.mark.slow
def test_report_has_audit_section_only_after_audit(audited):
    finished, _ = audited
    page = (finished.folder / "report.html").read_text()
    assert 'download="membership.csv"' in page
    file = finished.seeds[0].root / "audit.json"
    original = file.read_bytes()
    file.unlink()
    assert 'download="membership.csv"' not in write_report(finished.folder).read_text()
    file.write_bytes(original)


@pytest.mark.slow
def test_privacy_audit_is_deterministic(audited):
    finished, _ = audited
    expected = read_json(finished.seeds[0].root / "audit.json")
    assert json.loads(json.dumps(audit_seed(finished.seeds[0], 60).to_dict())) == expected


@pytest.mark.slow
def test_audit_fails_if_attack_exceeds_claimed_epsilon(audited, tmp_path, capsys):
    finished, _ = audited
    folder = tmp_path / "runs" / "x" / "0"
    shutil.copytree(finished.seeds[0].root, folder, symlinks=True)
    ledger = folder / "ledger.jsonl"
    privacy_cost = {"unit": "record", "delta": 1e-5, "epsilon_spent": 1e-4}
    lines = [entry | privacy_cost for entry in read_jsonl(ledger) if entry["row_range"] is not None]
    ledger.write_text("".join(json.dumps(line) + "\n" for line in lines))
    ((_, result),) = audit_run(folder)
    with raises(AuditError, code="epsilon_violation"):
        check_no_violations([result])
    command = CliRunner().invoke(app, ["audit", str(folder)])
    assert isinstance(command.exception, AuditError) and command.exit_code != 0
    capsys.readouterr()
    print_audit(result.to_dict() | {"violations": []})
    without_violations = capsys.readouterr().out
    print_audit(result.to_dict())
    assert len(capsys.readouterr().out) > len(without_violations)


@pytest.mark.slow
def test_audit_skips_membership_inference_without_client_directories(audited, tmp_path):
    finished, _ = audited
    folder = tmp_path / "0"
    shutil.copytree(finished.seeds[0].root, folder, symlinks=True)
    shutil.rmtree(folder / "clients")
    result = audit_seed(RunDirectory(folder))
    assert result.label_inference and not result.membership
    assert "no_client_directories" in codes(result.notes)


def test_audit_rejects_topic_model_run(tmp_path):
    shutil.copy(scenario_path("topics-quickstart"), tmp_path / "scenario.toml")
    with raises(DataError, key="run", value=str(tmp_path)):
        audit_seed(RunDirectory(tmp_path))


@pytest.mark.slow
def test_read_predictions_returns_sample_indices_of_last_round(run):
    rounds = {"rounds": 2, "samples_per_round": 60, "digest_epochs": 1, "revisit_epochs": 1}
    folder = run(algorithm=rounds, teacher={"model": "bow", "epochs": 1})
    predictions, _ = read_predictions(folder, ["food"], num_classes=6)
    assert predictions["food"].indices.tolist() == list(range(60, 120))
    np.testing.assert_allclose(predictions["food"].probs.sum(axis=1), 1, atol=1e-2)


@pytest.mark.slow
def test_audit_skips_client_with_rejected_pretrained_teacher(run):
    """The policy requires DP-SGD, which cannot be applied to a pretrained teacher."""
    guess = {"clients": [0], "model": "callable", "function": "tests.custom_teacher:guess_moods"}
    folder = run(
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        teacher={"model": "bow", "epochs": 1, "override": [guess]},
        privacy={"epsilon": 50, "mechanism": {"name": "dp-sgd", "steps": 3}},
    )
    result = audit_seed(folder, 20)
    assert len(result.membership) == 3
    assert "unknown_members" in codes(result.notes)


def test_audit_rejects_incomplete_run(tmp_path):
    with raises(DataError, code="no_completed_run"):
        audit_run(tmp_path)


@pytest.mark.slow
def test_membership_inference_succeeds_on_overfitted_teachers(real_data, run):
    """The teachers memorize Amazon reviews and use no privacy mechanism."""
    folder = run(
        data={
            "source": "amazon_stars",
            "transfer": {"from": "train", "max_samples": 100, "num_augmented": 0},
            "max_samples": 800,
        },
        labels={"geometry": "ordinal", "values": [-2, -1, 1, 2]},
        clients={"count": 2},
        teacher={"model": "bow", "hidden_size": 32, "max_steps": 200},
    )
    result = audit_seed(folder, 200)
    assert min(attacks["confidence"].low for attacks in result.membership.values()) > 0.6
    assert min(attacks["cooperative-lira"].low for attacks in result.membership.values()) > 0.6
