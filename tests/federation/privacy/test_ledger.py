"""Tests for the hash-chained privacy ledger and for comparing client and server ledgers."""

import json
import re
from pathlib import Path

import pytest

from fedkd._utils.json_lines import append_jsonl, read_jsonl
from fedkd.app.report.terminal.ledger import print_ledger
from fedkd.errors import LedgerError
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.guarantee import Guarantee
from fedkd.federation.privacy.ledger import (
    Ledger,
    comparable_fields,
    metrics_entry,
    read_as_written,
    read_ledger,
)
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.federation.run_directory import run_name
from tests.errors import assert_error, raises
from tests.federation.privacy.entries import entry


def make_ledger(path: Path, count: int = 6) -> Ledger:
    ledger = Ledger(path)
    ledger.append(metrics_entry("a", "describe/0", "describe", ["num_samples"], b"content"))
    for index in range(count):
        ledger.append(entry(index, event=PrivacyEvent("gaussian", 5.0, 4), total=index + 1.0))
    return ledger


def test_ledger_records_contents_size_and_privacy_cost_of_replies(tmp_path):
    ledger = make_ledger(tmp_path / "ledger.jsonl")
    first, second, *_ = read_ledger(ledger.path)
    assert first["metric_names"] == ["num_samples"] and first["epsilon_spent"] is None
    assert second["arrays"] == {"probs": {"shape": [4, 2], "dtype": "float32"}}
    assert second["row_range"] == [0, 4] and second["wire_bytes"] == 100
    assert second["event"] == {"name": "gaussian", "noise": 5.0, "count": 4}
    assert second["epsilon_spent"] == 1 and "1e-05" in second["description"]
    assert second["previous"] == first["hash"]
    assert ledger.events == (PrivacyEvent("gaussian", 5.0, 24),)
    assert ledger.samples_released == 24
    assert ledger.bytes_sent == len(b"content") + sum(range(100, 106))


def test_earlier_entry_is_upgraded_after_its_hash_is_verified(tmp_path):
    path = tmp_path / "ledger.jsonl"
    Ledger(path).append(metrics_entry("a", "codistill/1", "codistill", ["refused"], b""))
    written = path.read_bytes()
    assert Ledger(path).refresh().units == {None}
    assert read_ledger(path)[0]["metric_names"] == []
    assert read_as_written(path) == [json.loads(written)]
    assert path.read_bytes() == written


def test_appending_the_same_reply_is_idempotent(tmp_path):
    ledger = make_ledger(tmp_path / "ledger.jsonl")
    before = ledger.path.read_bytes()
    line = ledger.append(entry(3, event=PrivacyEvent("gaussian", 5.0, 4), total=9.0))
    lines = read_ledger(ledger.path)
    assert line == lines[4] and Ledger(ledger.path).append(entry(0)) == lines[1]
    assert ledger.path.read_bytes() == before
    assert ledger.append(entry(3, client="b"))["number"] == len(lines)


def test_identical_predictions_for_different_samples_are_recorded_separately(tmp_path):
    """Otherwise a server could evade the sample count by reusing one request ID."""
    ledger, reply = Ledger(tmp_path / "ledger.jsonl"), entry(0)
    for start in range(3):
        ledger.append(reply | {"row_range": [start, start + 1]})
    assert ledger.samples_released == 3


@pytest.mark.parametrize("change", ["value", "drop", "swap", "event", "insert", "garble"])
def test_read_ledger_identifies_the_tampered_entry(change, tmp_path):
    path = make_ledger(tmp_path / "ledger.jsonl").path
    lines = path.read_text().splitlines()
    third = json.loads(lines[3])
    if change == "value":
        lines[3] = json.dumps(third | {"row_range": [0, 1]})
    elif change == "event":
        lines[3] = json.dumps(third | {"event": None, "epsilon_spent": 0.1})
    elif change == "drop":
        del lines[3]
    elif change == "swap":
        lines[3], lines[4] = lines[4], lines[3]
    elif change == "insert":
        lines.insert(3, lines[2])
    else:
        lines[3] = "garbage" + lines[3]
    path.write_text("\n".join(lines) + "\n")
    with raises(LedgerError, code="broken_chain", value=3) as error:
        read_ledger(path)
    if change in ("value", "event"):
        assert_error(error.value, mentions="predict/2")
    with raises(LedgerError, code="broken_chain"):
        Ledger(path).append(entry(9))


@pytest.mark.parametrize("missing", [1, 2, 300])
def test_ledger_recovers_from_partially_written_last_line(missing, tmp_path):
    path = make_ledger(tmp_path / "ledger.jsonl").path
    path.write_bytes(path.read_bytes()[:-missing])
    assert len(read_ledger(path)) == 6
    Ledger(path).append(entry(7))
    assert [line["request"] for line in read_ledger(path)][-2:] == ["predict/4", "predict/7"]


def test_appending_to_ledger_parses_each_line_only_once(tmp_path, monkeypatch):
    parsed = []
    loads = json.loads
    monkeypatch.setattr(json, "loads", lambda line: parsed.append(1) or loads(line))
    ledger = Ledger(tmp_path / "ledger.jsonl")
    for index in range(1000):
        ledger.append(metrics_entry("a", f"train/{index}", "train", ["num_samples"], b"x"))
    assert len(parsed) == 1000


def make_run(
    tmp_path: Path, client_entries, server_entries, *, done: bool = True, events=()
) -> Path:
    run = tmp_path / "run"
    client, server = Ledger(run / "clients" / "0000" / "ledger.jsonl"), Ledger(run / "ledger.jsonl")
    for item in client_entries:
        client.append(item)
    for item in server_entries:
        server.append(item)
    for event in events:
        append_jsonl(run / "events.jsonl", event)
    if done:
        (run / "DONE").touch()
    return run


def test_matching_ledgers_report_client_totals(tmp_path, capsys):
    entries = [entry(n, event=PrivacyEvent("gaussian", 5.0, 4), total=n + 1.0) for n in range(3)]
    run = make_run(tmp_path, entries, reversed(entries))
    comparison = compare_ledgers(run)
    check_ledgers_match(comparison)
    (total,) = comparison.totals
    assert (total.num_samples, total.num_releases) == (12, 3)
    assert total.guarantee == Guarantee("client", 1e-5, 3.0)
    print_ledger(comparison, entries=True)
    out = capsys.readouterr().out
    assert "1e-05" in out and "predict/2" in out
    assert comparison.sides == ("server", "clients")


def test_non_dp_release_in_another_run_voids_the_reported_guarantee(tmp_path):
    dp_entry = entry(0, event=PrivacyEvent("gaussian", 5.0, 4), total=3.0)
    run = make_run(tmp_path, [], [dp_entry])
    assert compare_ledgers(run).totals[0].guarantee.epsilon == 3.0
    ledger = Ledger(tmp_path / "state" / "ledger.jsonl")
    ledger.append({**dp_entry, "run": run_name(run)})
    ledger.append({**entry(1), "run": "0123456789ab/0"})
    comparison = compare_ledgers(run, [ledger.path])
    assert not comparison.differences and len(comparison.entries) == 1
    assert comparison.totals[0].guarantee == Guarantee()


def test_compare_ledgers_reports_changed_and_missing_entries(tmp_path):
    changed = entry(1) | {"mechanism": "laplace"}
    run = make_run(tmp_path, [entry(0), entry(1), entry(3)], [changed, entry(0), entry(2)])
    comparison = compare_ledgers(run)
    assert [(difference.code, difference.details) for difference in comparison.differences] == [
        ("entries_differ", {"request": "predict/1", "fields": ["mechanism"]}),
        ("missing_at_client", {"request": "predict/2"}),
        ("missing_at_server", {"request": "predict/3"}),
    ]
    with raises(LedgerError, code="ledger_mismatch", mentions="predict/3"):
        check_ledgers_match(comparison)


def test_compare_ledgers_checks_only_clients_whose_ledger_is_available(tmp_path, capsys):
    run, ledger = tmp_path / "run", Ledger(tmp_path / "state" / "ledger.jsonl")
    dp_entry = entry(0, event=PrivacyEvent("gaussian", 5.0, 4), total=3.0)
    for item in (entry(0), entry(1), dp_entry | {"client": "b"}):
        Ledger(run / "ledger.jsonl").append(item)
    ledger.append(entry(0) | {"run": run_name(run)})
    comparison = compare_ledgers(run, [ledger.path])
    (difference,) = comparison.differences
    assert (difference.code, difference.details) == ("missing_at_client", {"request": "predict/1"})
    ledger.append(entry(1) | {"run": run_name(run)})
    comparison = compare_ledgers(run, [ledger.path.parent])
    assert not comparison.differences and comparison.absent == ("b",)
    assert [total.num_replies for total in comparison.totals] == [2, 1]
    assert [total.guarantee.epsilon for total in comparison.totals] == [None, 3.0]
    print_ledger(comparison)
    assert re.search(r"\bb\b", capsys.readouterr().out.splitlines()[-1])
    with raises(LedgerError, key="--client"):
        compare_ledgers(run, [tmp_path])


def test_client_ledger_without_entries_for_the_run_is_a_mismatch(tmp_path):
    run, ledger = tmp_path / "run", Ledger(tmp_path / "ledger.jsonl")
    Ledger(run / "ledger.jsonl").append(entry(0))
    ledger.append(entry(0) | {"run": "0123456789ab/0"})
    assert len(compare_ledgers(run, [ledger.path]).differences) == 1


def test_reply_lost_in_transit_is_not_a_ledger_mismatch(tmp_path):
    event = {"event": "unusable reply", "client": "a", "request": "predict/1", "reason": "late"}
    run = make_run(tmp_path, [entry(0), entry(1)], [entry(0)], events=[event])
    comparison = compare_ledgers(run)
    assert comparison.lost == 1 and not comparison.differences


def test_compare_ledgers_raises_if_no_ledger_exists(tmp_path):
    with raises(LedgerError, key="run"):
        compare_ledgers(tmp_path)


def test_ledger_comparable_fields_exclude_chain_metadata_and_description(tmp_path):
    path = make_ledger(tmp_path / "ledger.jsonl").path
    for line in read_jsonl(path):
        assert set(line) - set(comparable_fields(line)) == {
            "number",
            "format_version",
            "previous",
            "hash",
            "description",
        }


def test_totals_count_the_same_samples_again_in_another_round_but_not_in_a_replay(tmp_path):
    second_round = entry(1) | {"row_range": entry(0)["row_range"]}
    entries = [entry(0), second_round, entry(0) | {"request": "replay"}]
    assert compare_ledgers(make_run(tmp_path, entries, entries)).totals[0].num_samples == 8


def test_ledger_that_cannot_be_looked_up_is_not_an_unspent_budget(tmp_path):
    with pytest.raises(OSError, match="ledger"):
        Ledger(tmp_path / ("x" * 300) / "ledger.jsonl").refresh()
