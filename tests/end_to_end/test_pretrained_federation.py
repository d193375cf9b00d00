"""End-to-end tests of pretrained teachers on all backends and during an outage."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

from fedkd._utils.files import read_json
from fedkd.app.cli.app import app
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.runner import run_scenario
from fedkd.federation.privacy.ledger_comparison import compare_ledgers
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.teachers.base import NUM_TRIED_SAMPLES
from tests.end_to_end.film_reviews import generate_reviews
from tests.end_to_end.pretrained_teachers import FiveClients
from tests.end_to_end.small import run, small
from tests.errors import codes, events, run_cli


def check_ledger(folder: RunDirectory) -> None:
    """Assert that client and server ledgers exist and that ``fedkd ledger`` accepts them."""
    run_cli("ledger", folder.root)
    comparison = compare_ledgers(folder.root)
    assert len(comparison.sides) == 2 and not comparison.differences


@pytest.mark.slow
def test_pretrained_teachers_give_identical_results_on_all_backends(tmp_path: Path) -> None:

    texts, label = generate_reviews(360)
    clients = FiveClients(tmp_path, transfer=60)
    clients.write(texts, label, num_pretrain=100, num_train=220, epochs=1)
    finished = run_scenario(clients.scenario("inline"))
    (inline,) = finished.seeds
    result = read_json(inline.result)
    kinds = [client["teacher"] for client in result["clients"].values()]
    assert kinds == ["frozen", "frozen", "callable", "callable", "bow"]
    check_ledger(inline)

    audit = CliRunner().invoke(app, ["audit", str(inline.root), "--max-members", "20"])
    assert audit.exit_code == 0, audit.output
    report = read_json(inline.root / "audit.json")
    assert set(report["label_inference"]) == set(result["clients"])
    assert list(report["membership"]) == ["client-4"]
    assert any("client-3" in note for note in report["notes"])

    remote, ledgers = clients.run_deployed(inline)
    assert read_json(remote.result)["hashes"] == result["hashes"]
    assert len(ledgers.sides) == 2 and not ledgers.differences
    requests = [entry["request"] for entry in inline.records("ledger")]
    assert len(ledgers.entries) == sum("predict/test/" not in request for request in requests)


def fail_after_the_check(texts: list[str]) -> list[dict[str, float]]:
    if len(texts) > NUM_TRIED_SAMPLES:
        raise ConnectionError("The service is down.")
    return [{"joy": 0.5, "anger": 0.5} for _ in texts]


@pytest.mark.slow
def test_failing_teacher_function_drops_only_its_client(tmp_path: Path) -> None:
    failing = {"clients": [1], "model": "callable", "function": f"{__name__}:fail_after_the_check"}
    scenario = small(
        tmp_path,
        public=True,
        teacher={"epochs": 1, "override": [failing]},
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
