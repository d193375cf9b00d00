"""A ledger that cannot be changed without its telling where."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.files import append_jsonl, read_jsonl
from fedkd.errors import LedgerError
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.guarantee import Guarantee
from fedkd.privacy.ledger import (
    Ledger,
    comparable_fields,
    metrics_entry,
    read_ledger,
    release_entry,
)
from fedkd.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.protocol.release import PrivacyCost, Release
from fedkd.report.terminal.ledger import print_ledger
from fedkd.run_directory import run_name


def entry(
    number: int, client: str = "a", event: PrivacyEvent | None = None, total: float | None = None
):
    probs = np.full((4, 2), 0.5, np.float32) + np.float32(number) / 1000
    rows = (4 * number, 4 * number + 4)
    account = PrivacyCost(
        "gaussian" if event else "none",
        {},
        "client" if event else None,
        1e-5,
        event.to_dict() if event else None,
        total,
        total,
    )
    release = Release("probabilities", {"probs": probs}, "t", "l", rows, privacy_cost=account)
    return release_entry(client, f"predict/{number}", release, 100 + number)


def filled(path: Path, count: int = 6) -> Ledger:
    ledger = Ledger(path)
    ledger.append(metrics_entry("a", "describe/0", "describe", ["num_samples"], b"content"))
    for number in range(count):
        ledger.append(entry(number, event=PrivacyEvent("gaussian", 5.0, 4), total=number + 1.0))
    return ledger


def test_entries_say_what_left(tmp_path):
    ledger = filled(tmp_path / "ledger.jsonl")
    first, second, *_ = read_ledger(ledger.path)
    assert first["metric_names"] == ["num_samples"] and "no guarantee" in first["description"]
    assert second["arrays"] == {"probs": {"shape": [4, 2], "dtype": "float32"}}
    assert second["row_range"] == [0, 4] and second["wire_bytes"] == 100
    assert second["event"] == {"name": "gaussian", "noise": 5.0, "count": 4}
    assert "epsilon 1 in all" in second["description"]
    assert second["previous"] == first["hash"]
    assert ledger.events == (PrivacyEvent("gaussian", 5.0, 24),)
    assert ledger.samples_released == 24
    assert ledger.bytes_sent == len(b"content") + sum(range(100, 106))


def test_the_same_reply_stands_once(tmp_path):
    ledger = filled(tmp_path / "ledger.jsonl")
    before = ledger.path.read_bytes()
    line = ledger.append(entry(3, event=PrivacyEvent("gaussian", 5.0, 4), total=9.0))
    lines = read_ledger(ledger.path)
    assert line == lines[4] and Ledger(ledger.path).append(entry(0)) == lines[1]
    assert ledger.path.read_bytes() == before
    assert ledger.append(entry(3, client="b"))["number"] == len(lines)


def test_equal_answers_for_other_rows_are_other_replies(tmp_path):
    """Else a server could give all its requests one name, and rows would leave uncounted."""
    ledger, answer = Ledger(tmp_path / "ledger.jsonl"), entry(0)
    for start in range(3):
        ledger.append(answer | {"row_range": [start, start + 1]})
    assert ledger.samples_released == 3


@pytest.mark.parametrize("change", ["value", "drop", "swap", "event", "insert", "garble"])
def test_a_tampered_line_is_named(change, tmp_path):
    path = filled(tmp_path / "ledger.jsonl").path
    lines = path.read_text().splitlines()
    third = json.loads(lines[3])
    if change == "value":
        lines[3] = json.dumps(third | {"row_range": [0, 1]})
    elif change == "event":
        lines[3] = json.dumps(third | {"event": None, "epsilon_rdp": 0.1})
    elif change == "drop":
        del lines[3]
    elif change == "swap":
        lines[3], lines[4] = lines[4], lines[3]
    elif change == "insert":
        lines.insert(3, lines[2])
    else:
        lines[3] = "garbage" + lines[3]
    path.write_text("\n".join(lines) + "\n")
    with pytest.raises(LedgerError, match="entry 3") as error:
        read_ledger(path)
    if change in ("value", "event"):
        assert "'predict/2' of 'a'" in str(error.value)
    with pytest.raises(LedgerError):
        Ledger(path).append(entry(9))


@pytest.mark.parametrize("missing", [1, 2, 300])
def test_a_line_torn_by_a_kill_is_no_tampering(missing, tmp_path):
    path = filled(tmp_path / "ledger.jsonl").path
    path.write_bytes(path.read_bytes()[:-missing])
    assert len(read_ledger(path)) == 6
    Ledger(path).append(entry(7))
    assert [line["request"] for line in read_ledger(path)][-2:] == ["predict/4", "predict/7"]


def test_a_long_ledger_is_read_once(tmp_path, monkeypatch):
    """Appending a thousand entries parses each line once, not the whole file each time."""
    parsed = []
    loads = json.loads
    monkeypatch.setattr(json, "loads", lambda line: parsed.append(1) or loads(line))
    ledger = Ledger(tmp_path / "ledger.jsonl")
    for number in range(1000):
        ledger.append(metrics_entry("a", f"train/{number}", "train", ["num_samples"], b"x"))
    assert len(parsed) == 1000


def sides(tmp_path: Path, own, theirs, *, done: bool = True, events=()) -> Path:
    run = tmp_path / "run"
    client, server = Ledger(run / "clients" / "0000" / "ledger.jsonl"), Ledger(run / "ledger.jsonl")
    for one in own:
        client.append(one)
    for one in theirs:
        server.append(one)
    for event in events:
        append_jsonl(run / "events.jsonl", event)
    if done:
        (run / "DONE").touch()
    return run


def test_agreeing_sides_are_totalled(tmp_path, capsys):
    entries = [entry(n, event=PrivacyEvent("gaussian", 5.0, 4), total=n + 1.0) for n in range(3)]
    run = sides(tmp_path, entries, reversed(entries))
    found = compare_ledgers(run)
    check_ledgers_match(found)
    (total,) = found.totals
    assert (total.num_samples, total.num_releases) == (12, 3)
    assert total.guarantee == Guarantee("client", 1e-5, 3.0, 3.0)
    print_ledger(found, entries=True)
    out = capsys.readouterr().out
    assert "epsilon 3 (RDP)" in out and "both sides agree" in out and "predict/2" in out


def test_a_total_holds_for_all_runs_of_a_client(tmp_path):
    """A run without a guarantee leaves none for the others, whichever is looked at."""
    covered = entry(0, event=PrivacyEvent("gaussian", 5.0, 4), total=3.0)
    run = sides(tmp_path, [], [covered])
    assert compare_ledgers(run).totals[0].guarantee.epsilon == 3.0
    ledger = Ledger(tmp_path / "state" / "ledger.jsonl")
    ledger.append({**covered, "run": run_name(run)})
    ledger.append({**entry(1), "run": "0123456789ab/0"})
    found = compare_ledgers(run, [ledger.path])
    assert not found.differences and len(found.entries) == 1
    assert found.totals[0].guarantee == Guarantee()


def test_differences_are_named(tmp_path):
    changed = entry(1) | {"mechanism": "laplace"}
    run = sides(tmp_path, [entry(0), entry(1), entry(3)], [changed, entry(0), entry(2)])
    found = compare_ledgers(run)
    assert sorted(found.differences) == [
        "a, predict/1: the sides differ in mechanism",
        "a, predict/2: the server has what its client never recorded",
        "a, predict/3: left the client, and the server has no entry",
    ]
    with pytest.raises(LedgerError, match="predict/3"):
        check_ledgers_match(found)


def test_one_client_alone_is_compared_with_its_own_part_of_the_servers_ledger(tmp_path, capsys):
    run, ledger = tmp_path / "run", Ledger(tmp_path / "state" / "ledger.jsonl")
    covered = entry(0, event=PrivacyEvent("gaussian", 5.0, 4), total=3.0)
    for one in (entry(0), entry(1), covered | {"client": "b"}):
        Ledger(run / "ledger.jsonl").append(one)
    ledger.append(entry(0) | {"run": run_name(run)})
    found = compare_ledgers(run, [ledger.path])
    assert found.differences == ("a, predict/1: the server has what its client never recorded",)
    ledger.append(entry(1) | {"run": run_name(run)})
    found = compare_ledgers(run, [ledger.path.parent])
    assert not found.differences and found.absent == ("b",)
    assert [total.num_replies for total in found.totals] == [2, 1]
    assert [total.guarantee.epsilon for total in found.totals] == [None, 3.0]
    print_ledger(found)
    assert "both sides agree, but for b: server only" in capsys.readouterr().out
    with pytest.raises(LedgerError, match="folder state"):
        compare_ledgers(run, [tmp_path])


def test_a_client_that_recorded_nothing_of_a_run_differs(tmp_path):
    run, ledger = tmp_path / "run", Ledger(tmp_path / "ledger.jsonl")
    Ledger(run / "ledger.jsonl").append(entry(0))
    ledger.append(entry(0) | {"run": "0123456789ab/0"})
    assert len(compare_ledgers(run, [ledger.path]).differences) == 1


def test_a_reply_lost_on_the_way_is_no_difference(tmp_path):
    event = {"event": "unusable reply", "client": "a", "request": "predict/1", "reason": "late"}
    run = sides(tmp_path, [entry(0), entry(1)], [entry(0)], events=[event])
    found = compare_ledgers(run)
    assert found.lost == 1 and not found.differences


def test_no_ledger_is_an_error(tmp_path):
    with pytest.raises(LedgerError, match="ledger"):
        compare_ledgers(tmp_path)


def test_facts_leave_out_the_chain_and_the_words(tmp_path):
    path = filled(tmp_path / "ledger.jsonl").path
    for line in read_jsonl(path):
        assert set(line) - set(comparable_fields(line)) == {
            "number",
            "format_version",
            "previous",
            "hash",
            "description",
        }
