"""Clients that have their teachers already: the same federation on every engine, and an outage."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from fedkd._utils.files import read_json, read_rows
from fedkd.cli.app import app
from fedkd.experiment.prepare import prepare_run
from fedkd.experiment.runner import run_scenario
from fedkd.run_directory import RunDirectory
from tests.fake_endpoint import Reply, listing, serve
from tests.hub import SMOLLM2, from_hub
from tests.system.small import run, small
from tests.tiny_llama import write_tiny_llama

QUALITIES = (("dull", "sad", "ugly", "slow"), ("lovely", "bright", "witty", "warm"))


def write_reviews(rows: int) -> tuple[list[str], list[int]]:
    """Return different texts of which one word tells the label, and that label."""
    draw, label = np.random.default_rng(0), [row % 2 for row in range(rows)]
    things = ["film", "plot", "cast", "score", "end", "scene", "joke", "song", "set", "light"]
    texts = [
        f"the {draw.choice(things)} and the {draw.choice(things)} of number {row} were "
        f"{draw.choice(QUALITIES[of])}"
        for row, of in enumerate(label)
    ]
    return texts, label


def check_ledger(folder: RunDirectory) -> None:
    """Both sides' ledgers agree, by the command that a user has."""
    result = CliRunner().invoke(app, ["ledger", str(folder.root)])
    assert result.exit_code == 0 and "both sides agree" in result.output, result.output


@pytest.mark.slow
@pytest.mark.parametrize("language_model", ["tiny", pytest.param(SMOLLM2, marks=pytest.mark.soak)])
def test_five_kinds_of_teacher_give_the_same_bits_on_every_engine(
    language_model: str, tmp_path: Path
) -> None:
    pytest.importorskip("skl2onnx")
    pytest.importorskip("onnxruntime")
    from tests.system.pretrained_teachers import FiveClients

    texts, label = write_reviews(360)
    if language_model == "tiny":
        model = write_tiny_llama(tmp_path / "llama", [*texts, "Review: Sentiment: negative"], 512)
    else:
        model = from_hub(language_model)
    clients = FiveClients(tmp_path, model, transfer=60)
    clients.write(texts, label, outside=100, private=220, epochs=1)
    finished = run_scenario(clients.scenario("inline"))
    (inline,) = finished.seeds
    result = read_json(inline.result)
    kinds = [client["teacher"] for client in result["clients"].values()]
    assert kinds == ["frozen", "frozen", "predictions", "prompt", "bow"]
    check_ledger(inline)

    audit = CliRunner().invoke(app, ["audit", str(inline.root), "--max-members", "20"])
    assert audit.exit_code == 0, audit.output
    found = read_json(inline.root / "audit.json")
    assert set(found["label_inference"]) == set(result["clients"])
    assert list(found["membership"]) == ["client-3", "client-4"]
    assert found["membership"]["client-3"]["confidence"]["members"] == 8
    assert "Members of client-3 are the 8 private rows" in " ".join(found["notes"])

    (ray,) = run_scenario(clients.scenario("ray")).seeds
    assert read_json(ray.result)["hashes"] == result["hashes"]
    check_ledger(ray)
    remote, ledgers = clients.run_on_machines(inline)
    assert read_json(remote.result)["hashes"] == result["hashes"]
    assert len(ledgers.sides) == 2 and not ledgers.differences
    assert len(ledgers.entries) == len(list(inline.records("ledger")))


def test_an_endpoint_that_goes_down_costs_its_client_and_not_the_run(tmp_path: Path) -> None:
    labels = ("joy", "anger")

    def answer(prompt: str, number: int) -> Reply:
        return listing(**dict.fromkeys(labels, 0.3)) if number <= 40 else (503, {}, {})

    with serve(answer) as server:
        endpoint = {"model": "endpoint", "url": server.url, "name": "m", "backoff": 0.001}
        scenario = small(
            tmp_path,
            teacher={"epochs": 1, "override": [{"clients": [1], "max_retries": 1} | endpoint]},
            clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
            method=[{"name": "cross-entropy"}],
        )
        home = prepare_run(scenario, 0)
        result = read_json(run(scenario).result)
    assert result["methods"]["cross-entropy"]["accuracy"] > 0
    assert result["warnings"] == ["music+sport has no answer for 150 of 150 public rows"]
    reasons = {event["reason"] for event in home.records("events") if "reason" in event}
    assert reasons == {
        "refused: ModelError: Expected endpoint's model='m' to answer (status 503). Try the "
        "server's own log."
    }
    wire = b"".join(server.received).decode()
    public = {text for file in home.public.glob("*.jsonl") for text in read_rows(file)["text"]}
    private = {
        text for file in home.clients.glob("*/private.jsonl") for text in read_rows(file)["text"]
    }
    assert len(private - public) > 300
    assert not any(text in wire for text in private - public)
