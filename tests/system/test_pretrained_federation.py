"""End-to-end tests of pretrained teachers on all backends and during an endpoint outage."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from fedkd._utils.files import read_json, read_rows
from fedkd.app.cli.app import app
from fedkd.app.experiment.prepare import prepare_run
from fedkd.app.experiment.runner import run_scenario
from fedkd.federation.privacy.ledger_comparison import compare_ledgers
from fedkd.federation.run_directory import RunDirectory
from tests.errors import codes, events, run_cli
from tests.fake_endpoint import Reply, listing, serve
from tests.hub import SMOLLM2, from_hub
from tests.system.film_reviews import generate_reviews
from tests.system.small import run, small
from tests.tiny_llama import write_tiny_llama


def check_ledger(folder: RunDirectory) -> None:
    """Assert that client and server ledgers exist and that ``fedkd ledger`` accepts them."""
    run_cli("ledger", folder.root)
    comparison = compare_ledgers(folder.root)
    assert len(comparison.sides) == 2 and not comparison.differences


@pytest.mark.slow
@pytest.mark.parametrize("language_model", ["tiny", pytest.param(SMOLLM2, marks=pytest.mark.soak)])
def test_pretrained_teachers_give_identical_results_on_all_backends(
    language_model: str, tmp_path: Path
) -> None:
    pytest.importorskip("skl2onnx")
    pytest.importorskip("onnxruntime")
    from tests.system.pretrained_teachers import FiveClients

    texts, label = generate_reviews(360)
    if language_model == "tiny":
        model = write_tiny_llama(tmp_path / "llama", [*texts, "Review: Sentiment: negative"], 512)
    else:
        model = from_hub(language_model)
    clients = FiveClients(tmp_path, model, transfer=60)
    clients.write(texts, label, num_pretrain=100, num_train=220, epochs=1)
    finished = run_scenario(clients.scenario("inline"))
    (inline,) = finished.seeds
    result = read_json(inline.result)
    kinds = [client["teacher"] for client in result["clients"].values()]
    assert kinds == ["frozen", "frozen", "predictions", "prompt", "bow"]
    check_ledger(inline)

    audit = CliRunner().invoke(app, ["audit", str(inline.root), "--max-members", "20"])
    assert audit.exit_code == 0, audit.output
    report = read_json(inline.root / "audit.json")
    assert set(report["label_inference"]) == set(result["clients"])
    assert list(report["membership"]) == ["client-3", "client-4"]
    assert report["membership"]["client-3"]["confidence"]["members"] == 8
    assert any("client-3" in note for note in report["notes"])

    remote, ledgers = clients.run_deployed(inline)
    assert read_json(remote.result)["hashes"] == result["hashes"]
    assert len(ledgers.sides) == 2 and not ledgers.differences
    requests = [entry["request"] for entry in inline.records("ledger")]
    assert len(ledgers.entries) == sum("predict/test/" not in request for request in requests)


@pytest.mark.slow
def test_endpoint_outage_drops_only_its_client_and_leaks_no_private_text(tmp_path: Path) -> None:
    labels = ("joy", "anger")

    def respond(prompt: str, num_requests: int) -> Reply:
        return listing(**dict.fromkeys(labels, 0.3)) if num_requests <= 40 else (503, {}, {})

    with serve(respond) as server:
        endpoint = {"model": "endpoint", "url": server.url, "name": "m"}
        scenario = small(
            tmp_path,
            public=True,
            teacher={"epochs": 1, "override": [{"clients": [1], "max_retries": 1} | endpoint]},
            clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
            method=[{"name": "cross-entropy"}],
        )
        folder = prepare_run(scenario, 0)
        result = read_json(run(scenario).result)
    assert result["methods"]["cross-entropy"]["accuracy"] > 0
    assert codes(folder.warnings()) == ["missing_predictions"]
    # With 150 transfer samples, the student may also be reported as worse than a teacher.
    assert folder.warnings()[0] in result["warnings"]
    assert events(folder, code="missing_predictions", client="music+sport", count=150)
    failures = {(e["error"], e["code"]) for e in events(folder, event="unusable reply")}
    assert failures == {("ModelError", "endpoint_failed")}
    wire = b"".join(server.received).decode()
    public = {text for file in folder.public.glob("*.jsonl") for text in read_rows(file)["text"]}
    private = {
        text for file in folder.clients.glob("*/private.jsonl") for text in read_rows(file)["text"]
    }
    assert len(private - public) > 300
    assert not any(text in wire for text in private - public)
