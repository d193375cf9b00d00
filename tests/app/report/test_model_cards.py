"""The privacy guarantee in a model card's metadata."""

from pathlib import Path

from huggingface_hub import ModelCard

from fedkd.app.report.model_cards import privacy_metadata, write_model_cards
from fedkd.app.run.saved_students import find_student_dir
from fedkd.app.run.task_type import task_from_results
from fedkd.federation.ancestors import RunPrivacy
from fedkd.federation.privacy.guarantee import Guarantee
from fedkd.federation.privacy.ledger import LEDGER_FILE
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.serialization import update_readme
from fedkd.results.seed_result import SeedResult, load_results


def stated_privacy(run: Path) -> object:
    card = ModelCard.load(find_student_dir(run, None) / "README.md")
    return card.data.get("differential_privacy")


def test_card_names_the_clients_without_a_privacy_guarantee(stored_run: Path) -> None:
    results = load_results(stored_run)
    write_model_cards(results, task_from_results(stored_run).summarize(load_results(stored_run)))
    assert stated_privacy(stored_run) == {"unprotected_clients": sorted(results[0].clients)}


def test_card_drops_its_guarantee_if_the_ledgers_were_lost(stored_run: Path) -> None:
    results = load_results(stored_run)
    summary = task_from_results(stored_run).summarize(load_results(stored_run))
    guarantee = {"unit": "record", "epsilon": 1.0, "delta": 1e-5}
    update_readme(find_student_dir(stored_run, None), {}, {"differential_privacy": guarantee})
    assert stated_privacy(stored_run) == guarantee
    for ledger in stored_run.rglob(LEDGER_FILE):
        ledger.unlink()
    write_model_cards(results, summary)
    assert stated_privacy(stored_run) is None


def test_client_contributes_neither_by_evaluating_nor_by_a_discarded_upload(tmp_path: Path) -> None:
    folder = RunDirectory(tmp_path)
    requests = {"a": "masked/words/a", "b": "masked/evaluation-1/b", "c": "masked/words/c"}
    for client, request in requests.items():
        folder.log("ledger", {"client": client, "request": request, "arrays": {"masked": {}}})
    folder.log("ledger", {"client": "d", "request": "describe/3", "arrays": {}})
    folder.log("events", {"event": "secure aggregation", "clients": ["a", "b"]})
    result = SeedResult(folder, 0, {}, clients={name: {} for name in "abcd"})
    assert result.contributors == ["a"]


def test_privacy_metadata_covers_all_clients_of_a_large_federation() -> None:
    def metadata(last: Guarantee):
        clients = {f"client-{i}": Guarantee("client", 1e-5, 1.0) for i in range(40)}
        return privacy_metadata([RunPrivacy(guarantees=clients | {"last": last})])

    weaker = Guarantee("record", 1e-6, 3.0)
    assert metadata(weaker) == {"unit": "record", "epsilon": 3, "delta": 1e-5}
    assert metadata(Guarantee()) == {"unprotected_clients": ["last"]}
