"""The audit of finished runs: generated text, real text, broken promises, missing folders."""

from __future__ import annotations

import json
import shutil

import numpy as np
import pytest
from typer.testing import CliRunner

from fedkd._utils.files import append_jsonl, read_json, read_jsonl
from fedkd.audit.run import (
    audit_run,
    audit_seed,
    check_no_violations,
    find_seeds,
    read_predictions,
)
from fedkd.cli.app import app
from fedkd.errors import AuditError, DataError
from fedkd.experiment.runner import run_scenario
from fedkd.report.page import write_report
from fedkd.run_directory import RunDirectory
from tests.system.small import small

MEMBERSHIP = {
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
    """A whole run, audited by the command, and what that printed."""
    scenario = small(
        tmp_path_factory.mktemp("audit"),
        teacher={"model": "bow", "hidden_size": 32, "max_steps": 100},
        student={"model": "bow", "epochs": 1},
        method=[{"name": "lelp", "split_at": "server", "num_subclasses": 2}],
    )
    finished = run_scenario(scenario)
    intake = finished.seeds[0].transfer_predictions
    before = sorted((path, path.stat().st_mtime_ns) for path in intake.rglob("*"))
    result = CliRunner().invoke(app, ["audit", str(finished.folder.parent), "--max-members", "60"])
    assert result.exit_code == 0, result.output
    assert before == sorted((path, path.stat().st_mtime_ns) for path in intake.rglob("*"))
    return finished, result.output


def test_every_client_and_attack_has_its_figures(audited):
    finished, output = audited
    folder = finished.seeds[0]
    found = read_json(folder.root / "audit.json")
    clients = set(read_json(folder.result)["clients"])
    assert set(found["label_inference"]) == set(found["membership"]) == clients
    for own in found["label_inference"].values():
        assert {"tv", "kl", "uniform_tv", "constant_tv", "tv_inverted"} <= set(own)
    for attacks in found["membership"].values():
        assert set(attacks) == {"confidence", "cooperative-lira", "distilled-lira"}
        for own in attacks.values():
            assert set(own) >= MEMBERSHIP
            assert own["low"] <= own["auc"] <= own["high"]
            assert own["epsilon_upper"] is None
    assert found["violations"] == []
    for word in ("cooperative-lira", "tv_inverted", *clients):
        assert word in output


def test_released_embeddings_are_compared_with_held_out_rows(audited):
    finished, output = audited
    found = read_json(finished.seeds[0].root / "audit.json")["embeddings"]
    assert len(found) == 4
    for own in found.values():
        assert own["low"] <= own["nearest_is_private"] <= own["high"]
        assert own["private_distance"] > 0 and own["n"] == 150
    assert "nearest row is private" in output


def test_probes_are_marked_and_hold_no_text(audited):
    finished, _ = audited
    home = finished.seeds[0].root / "audit"
    assert "crossed the wire" in (home / "README.txt").read_text()
    with np.load(home / "probes.npz", allow_pickle=False) as arrays:
        assert all(arrays[name].dtype.kind in "if" for name in arrays)
    wire = {record.get("kind") for record in read_jsonl(finished.seeds[0].root / "wire.jsonl")}
    assert not any("probe" in str(kind) for kind in wire)


def test_page_shows_the_audit_and_is_silent_without_one(audited):
    finished, _ = audited
    page = (finished.folder / "report.html").read_text()
    assert "What the releases give away" in page and "Who was in the private data?" in page
    file = finished.seeds[0].root / "audit.json"
    kept = file.read_bytes()
    file.unlink()
    assert "What the releases give away" not in write_report(finished.folder).read_text()
    file.write_bytes(kept)


def test_same_run_gives_the_same_audit(audited):
    finished, _ = audited
    known = read_json(finished.seeds[0].root / "audit.json")
    assert json.loads(json.dumps(audit_seed(finished.seeds[0], 60).to_dict())) == known


@pytest.mark.slow
def test_promise_that_an_attack_exceeds_fails_loudly(audited, tmp_path):
    finished, _ = audited
    folder = tmp_path / "runs" / "x" / "0"
    shutil.copytree(finished.seeds[0].root, folder, symlinks=True)
    ledger = folder / "ledger.jsonl"
    account = {"unit": "record", "delta": 1e-5, "epsilon_rdp": 1e-4, "epsilon_pld": 1e-4}
    lines = [entry | account for entry in read_jsonl(ledger) if entry["row_range"] is not None]
    ledger.write_text("".join(json.dumps(line) + "\n" for line in lines))
    ((_, result),) = audit_run(folder)
    with pytest.raises(AuditError, match="promised at most"):
        check_no_violations([result])
    result = CliRunner().invoke(app, ["audit", str(folder)])
    assert isinstance(result.exception, AuditError) and result.exit_code != 0
    assert "BROKEN PROMISE" in result.output


def test_without_client_folders_only_the_releases_are_attacked(audited, tmp_path):
    finished, _ = audited
    folder = tmp_path / "0"
    shutil.copytree(finished.seeds[0].root, folder, symlinks=True)
    shutil.rmtree(folder / "clients")
    result = audit_seed(RunDirectory(folder))
    assert result.label_inference and not result.membership
    assert any("membership cannot be measured" in note for note in result.notes)


def test_run_of_topic_models_is_refused(tmp_path):
    append_jsonl(tmp_path / "ledger.jsonl", {"kind": "topics"})
    with pytest.raises(DataError, match="topic models"):
        audit_seed(RunDirectory(tmp_path))


def test_rounds_that_ask_about_other_rows_are_audited(run):
    """The last round keeps its own rows alone, which begin behind those of the first."""
    rounds = {"count": 2, "samples_per_round": 60, "digest_epochs": 1, "revisit_epochs": 1}
    folder = run(rounds=rounds, teacher={"model": "bow", "epochs": 1})
    answers, _ = read_predictions(folder, ["food"], num_classes=6)
    assert answers["food"].indices.tolist() == list(range(60, 120))
    np.testing.assert_allclose(answers["food"].probs.sum(axis=1), 1, atol=1e-2)


def test_a_client_whose_finished_teacher_was_refused_is_left_out(run):
    """Its policy asks for private training, which no teacher has that existed before."""
    guess = {"clients": [0], "model": "callable", "function": "tests.custom_teacher:guess_moods"}
    folder = run(
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        teacher={"model": "bow", "epochs": 1, "override": [guess]},
        privacy={"epsilon": 50, "mechanism": {"name": "dp-sgd", "steps": 3}},
    )
    result = audit_seed(folder, 20)
    assert len(result.membership) == 3
    assert any("No members are known of" in note for note in result.notes)


def test_unfinished_run_is_refused(tmp_path):
    with pytest.raises(DataError, match="finished run"):
        find_seeds(tmp_path)


@pytest.mark.slow
def test_overfitted_teachers_on_real_text_are_found_out(real_data, run):
    """Stars of real reviews, teachers that know their rows by heart, no protection."""
    folder = run(
        data={"source": "amazon_stars", "transfer": {"max_samples": 100}, "max_samples": 800},
        labels={"geometry": "ordinal", "values": [-2, -1, 1, 2]},
        clients={"count": 2},
        teacher={"model": "bow", "hidden_size": 32, "max_steps": 200},
    )
    result = audit_seed(folder, 200)
    assert min(attacks["confidence"].low for attacks in result.membership.values()) > 0.6
    assert min(attacks["cooperative-lira"].low for attacks in result.membership.values()) > 0.6
