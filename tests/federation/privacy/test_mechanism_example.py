"""Run the custom mechanism example documented in ``fedkd.federation.privacy.mechanisms.base``."""

import tomllib
from pathlib import Path

import numpy as np
import pytest

from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.scenario.load import load_scenario
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.federation.privacy.mechanisms import base
from tests.end_to_end.small import small, write_scenario
from tests.snippets import code_blocks


@pytest.mark.whole_run
def test_documented_custom_mechanism_is_applied_and_accounted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    code, table = code_blocks(base)
    Path("noisy_label.py").write_text(code, encoding="utf-8")
    file = write_scenario(
        Path("s.toml"), small(tmp_path / "runs", public=True, method=[{"name": "cross-entropy"}])
    )
    text = table.replace("[privacy]", file.read_text(encoding="utf-8") + "[privacy]")
    file.write_text(text, encoding="utf-8")
    assert tomllib.loads(text)["privacy"]["mechanism"] == {"name": "noisy-label"}

    scenario = load_scenario(file)
    with open_engine(scenario) as grid_for:
        run_dir = run_seed(scenario, 0, grid_for)
    comparison = compare_ledgers(run_dir.root)
    check_ledgers_match(comparison)
    assert {total.mechanism for total in comparison.totals} == {"noisy-label"}
    assert all(7.9 < float(total.guarantee.epsilon or 0) <= 8 for total in comparison.totals)
    releases = [
        e for e in read_ledger(run_dir.root / "ledger.jsonl") if e["kind"] == "probabilities"
    ]
    description = scenario.privacy.mechanism.resolve().description
    assert releases and all(e["event"] and description in e["description"] for e in releases)
    probs = np.load(run_dir.transfer_predictions / comparison.totals[0].client / "probs.npy")
    assert set(np.unique(probs)) == {0.0, 1.0}
