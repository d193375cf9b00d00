"""Track a client's privacy budget across all its runs in a single ledger.

A hash chain cannot detect truncation, so deployments keep two independent records (witnesses) of
the latest entry: ``spent.json``, and the server, which cites it in each request. If either knows
an entry that the ledger lacks, the client refuses all requests.

A budget covers one cohort of people; see :mod:`.cohorts`. The ledger records why a new one starts.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import ValidationError

from fedkd._utils.file_access import is_file
from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import fsync, read_json_or_none, read_text_or_none, write_json, write_text
from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY, check_version
from fedkd._utils.json_lines import read_rows
from fedkd._utils.locks import file_lock
from fedkd.config import BaseConfig
from fedkd.data.types.storage import read_keys
from fedkd.errors import BudgetError, LedgerError
from fedkd.federation.privacy.accountant import (
    PrivacyEvent,
    compute_epsilon,
    compute_unmasked_epsilon,
    count_events,
)
from fedkd.federation.privacy.cohorts import (
    COLUMN_SUFFIX,
    EQUAL_FILE,
    HASH_DIR,
    compare_cohort,
    earlier_datasets,
    find_people,
    hash_people,
    hash_samples,
    other_group_columns,
)
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.guarantee import (
    UNPROTECTED,
    get_privacy_unit,
    mixes_client_level,
    weakest_unit,
)
from fedkd.federation.privacy.keystream import KEY_FILE
from fedkd.federation.privacy.ledger import (
    INCOMPATIBLE_HINT,
    LEDGER_FILE,
    Ledger,
    LedgerEntry,
    Totals,
    iter_entries,
    new_budget_entry,
    open_ledger,
)
from fedkd.federation.protocol.receipts import EntrySigner

SPENT_FILE = "spent.json"
SEEN_FILE = "seen.json"
LOCK_FILE = "budget.lock"
_WITH_PEOPLE = "+people"  # Hash files without this suffix are older, and only cover samples.
_MAX_ENTRIES = 2**40  # Stops a malicious server from exhausting the entry numbers.
_NEW_BUDGET_COMMAND = "`fedkd deploy refresh DIR --new-budget`"


class BudgetSnapshot(BaseConfig):
    """The contents of ``spent.json``: the latest ledger entry's number and hash, and the totals."""

    number: int
    hash: str
    totals: Totals
    format_version: int = FORMAT_VERSION


@dataclass(frozen=True)
class Budget:
    """One run's view of a client's privacy budget. Writers must hold the client's lock.

    Attributes:
        ledger: Ledger shared by all runs of the client.
        run: Configuration and seed. None in simulations, which use a separate ledger per run and
            skip crash safety and truncation checks.
    """

    ledger: Ledger
    run: str | None = None

    def tag_entry(self, entry: LedgerEntry, origin: str = "") -> LedgerEntry:
        """Add the run name and the ID of the DP noise to a privacy ledger entry, if tracked."""
        if self.run is not None:
            return {**entry, "run": self.run, "origin": origin}
        return {**entry, "origin": origin} if origin else entry

    def is_accounted(self, event: PrivacyEvent, origin: str) -> bool:
        """Return whether the budget was already charged for the DP noise draw named ``origin``."""
        return (replace(event, count=1), origin or None) in self.ledger.accounted

    def record(self, entry: LedgerEntry, sign: EntrySigner | None = None) -> LedgerEntry:
        """Append an entry to the ledger and return it. Deployments sync it to disk first."""
        stored = self.ledger.append(entry, sign)
        if self.run is not None and stored["hash"] == self.ledger.head[1]:
            fsync(self.ledger.path)
            _write_spent(self.ledger)
        return stored

    def check_witness(self, witness: str, number: int, entry_hash: str) -> None:
        """Detect a rolled-back privacy ledger by looking up an entry recorded elsewhere.

        Raise :class:`LedgerError` if it is missing. ``witness`` names the source of the record.
        """
        ledger = self.ledger
        if ledger.hashes.get(number) == entry_hash or number < ledger.budget_start:
            return
        raise LedgerError(
            f"Entry $value, recorded by {witness}, is not in {LEDGER_FILE} (last entry: "
            f"{ledger.head[0]}). The ledger was truncated, replaced or deleted, or this directory "
            "is a copy. The spent privacy budget is unknown, so all requests are refused.",
            code="ledger_truncated",
            value=number,
            hint=f"Restore the complete ledger. If it is lost, run {_NEW_BUDGET_COMMAND}.",
        )

    def check_server(self, number: int, entry_hash: str) -> None:
        """Raise :class:`LedgerError` if the local privacy ledger lacks an entry the server saw."""
        try:
            self.check_witness("the server", number, entry_hash)
        except LedgerError as error:
            error.key = "ledger_number"
            if number < _MAX_ENTRIES:  # start_new_budget continues numbering from here.
                write_json(self.ledger.path.with_name(SEEN_FILE), number)
            raise

    def bind_dataset(self, private: Path) -> None:
        """Record that the current budget covers the samples and people in a private data file.

        Raises :class:`BudgetError` if any belong to an earlier budget, whose cost would be lost.
        """
        if self.run is None or not is_file(private):
            return
        root = self.ledger.path.parent
        prefix = f"{self.ledger.budget_start}-"
        column = private.with_suffix(COLUMN_SUFFIX)
        if is_file(column):
            copy = root / HASH_DIR / f"{prefix}{hash_file(column)[:16]}{COLUMN_SUFFIX}"
            if not is_file(copy):
                write_text(copy, column.read_text(encoding="utf-8"))
        file = root / HASH_DIR / f"{prefix}{hash_file(private)[:16]}{_WITH_PEOPLE}.txt"
        if not is_file(file):
            earlier = self._earlier_hashes()
            people = read_rows(private).get("group", ())
            hashes = {*hash_samples(root, read_keys(private)), *hash_people(root, people)}
            confirmed = read_text_or_none(root / HASH_DIR / f"{prefix}{EQUAL_FILE}") or ""
            if hashes.difference(confirmed.split()) & earlier or find_people(root, people, earlier):
                raise BudgetError(
                    "Private samples or people were already used under an earlier privacy budget.",
                    code="samples_in_earlier_budget",
                    hint=f"Run {_NEW_BUDGET_COMMAND} to carry their cost over.",
                )
            write_text(file, "\n".join(sorted(hashes)) + "\n")

    def check_group_column(self, column: str | None) -> None:
        """Raise :class:`BudgetError` if ``column`` would hide the people of earlier budgets."""
        others = other_group_columns(self.ledger.path.parent, column, self.ledger.budget_start)
        if others:
            raise BudgetError(
                f"$key is $value, but it was {' and '.join(others)} under earlier privacy budgets, "
                "whose people can no longer be recognized.",
                key="data.group_column",
                value=column,
                hint=f"Restore it, or run {_NEW_BUDGET_COMMAND} to carry their cost over.",
            )

    def cohort_rows(self, groups: Sequence[str]) -> list[int]:
        """Return the indices of the IDs that no earlier budget covers."""
        earlier = self._earlier_hashes()
        if not earlier:
            return list(range(len(groups)))
        known = find_people(self.ledger.path.parent, groups, earlier)
        return [index for index in range(len(groups)) if index not in known]

    def _earlier_hashes(self) -> set[str]:
        datasets = earlier_datasets(self.ledger.path.parent, without=self.ledger.budget_start)
        if datasets and not is_file(self.ledger.path.with_name(KEY_FILE)):
            message = "$key is lost, so the people of earlier budgets cannot be recognized."
            hint = f"Restore it, or run {_NEW_BUDGET_COMMAND} to carry their cost over."
            raise BudgetError(message, key=KEY_FILE, hint=hint)
        return set[str]().union(*datasets)


def open_budget(root: Path, run: str | None) -> Budget:
    """Open a client's budget, raising :class:`LedgerError` if its ledger was tampered with."""
    spent = None
    if run is not None:
        _refuse_per_run_ledgers(root)
        spent = _read_spent(root)  # Written after the ledger, so it must be read before it.
    budget = Budget(open_ledger((root / LEDGER_FILE).resolve()).refresh(), run)
    if spent is not None:
        budget.check_witness(SPENT_FILE, spent.number, spent.hash)
    return budget


def check_protected(ledger: Ledger, epsilon: float) -> None:
    """Raise :class:`BudgetError` if a release without DP has voided a budget of ``epsilon``."""
    if UNPROTECTED in ledger.units:
        raise BudgetError(
            f"Epsilon {epsilon:g} cannot be guaranteed after earlier non-DP releases.",
            code="unprotected_releases",
            hint=f"Switch to new data and run {_NEW_BUDGET_COMMAND}, or unset `epsilon`.",
        )


def check_unit(ledger: Ledger, unit: str | None) -> None:
    """Raise :class:`BudgetError` if ``unit`` does not compose with that of earlier releases."""
    if mixes_client_level({*ledger.units, unit}):
        earlier = ", ".join(sorted(str(other) for other in {*ledger.units} - {None, UNPROTECTED}))
        raise BudgetError(
            f"$key is $value, but this budget was spent per {earlier}. Client-level releases "
            "cannot share a budget with others.",
            key="unit",
            value=unit,
            hint=f"Keep the earlier unit, or switch to new data and run {_NEW_BUDGET_COMMAND}.",
        )


def describe_budget(root: Path, policy: PrivacyPolicy) -> str:
    """Summarize a deployed client's budget usage and policy limits for its operator."""
    ledger = open_budget(root, "").ledger
    seen = read_json_or_none(root / SEEN_FILE)
    spent = ", ".join(
        f"{used}{'' if limit is None else f' of {limit}'} {name}"
        for used, limit, name in (
            (ledger.samples_released, policy.max_queries, "samples"),
            (ledger.bytes_sent, policy.max_bytes, "bytes"),
        )
    )
    if ledger.events:
        cap = "" if policy.epsilon is None else f" of {policy.epsilon:g}"
        epsilon = compute_epsilon(ledger.events, policy.delta)
        unit = weakest_unit(ledger.units)
        level = f" per {unit}" if unit and not mixes_client_level(ledger.units) else ""
        spent = f"epsilon {epsilon:.4g}{cap} at delta {policy.delta:g}{level}, {spent}"
    if any(event.num_honest for event in ledger.events):
        worst = compute_unmasked_epsilon(ledger.events, policy.delta)
        spent += f"; epsilon {worst:.4g} if all other clients collude"
    if policy.epsilon is not None and UNPROTECTED in ledger.units:
        spent += (
            f"; some releases had no privacy guarantee, so epsilon = {policy.epsilon:g} blocks new "
            f"predictions until you switch to new data and run {_NEW_BUDGET_COMMAND}"
        )
    if isinstance(seen, int) and seen > ledger.head[0]:
        spent += f"; the server reports entry {seen}, which is missing from {LEDGER_FILE}"
    return f"spent so far in all runs: {spent}"


def is_ledger_lost(root: Path) -> bool:
    """Return whether a client's privacy ledger is gone although the server has received replies."""
    return is_file(root / SEEN_FILE) and not earlier_datasets(root)


def start_new_budget(
    root: Path,
    client: str,
    reason: str,
    inputs: Sequence[str],
    groups: Sequence[str] = (),
    *,
    column: str | None = None,
) -> bool:
    """Start a new privacy budget for a deployed client whose private data is now ``inputs``.

    Usage resets to zero only if they are a new cohort by :func:`compare_cohort`. Otherwise all
    usage found in ``spent.json`` and the readable ledger entries carries over.

    Args:
        root: The client's state directory.
        client: Name of the client.
        reason: The operator's explanation, for the ledger.
        inputs: The content keys of the client's private samples.
        groups: The ID of each one's person, if known. Earlier people stay in their own budget.
        column: The name of the column with these IDs.

    Returns:
        Whether usage was reset to zero.
    """
    with file_lock(root / LOCK_FILE):
        _refuse_per_run_ledgers(root)
        path = (root / LEDGER_FILE).resolve()
        entries = list(iter_entries(path)) if is_file(path) else []
        spent = _read_spent(root)
        seen = read_json_or_none(root / SEEN_FILE)
        witnessed = [-1 if spent is None else spent.number, seen if isinstance(seen, int) else -1]
        number = max(*witnessed, *(stored.get("number", -1) for stored in entries), -1) + 1
        totals = Totals(events=[], units=[], num_samples=0, bytes=0)
        cohort = compare_cohort(root, inputs, groups, column)
        carry_over = not cohort.is_new
        if carry_over:
            totals = _total_usage(entries, totals if spent is None else spent.totals)
        try:
            ledger = open_ledger(path).refresh()
        except LedgerError:  # Archive the corrupt ledger. Its readable entries were counted above.
            path.replace(path.with_name(f"ledger-until-{number}.jsonl"))
            ledger = open_ledger(path).refresh()
        entry = new_budget_entry(client, reason, totals, number)
        ledger.append(entry if earlier_datasets(root) else {**entry, "unverified": True})
        fsync(path)
        _write_spent(ledger)
        if carry_over:  # The new budget now covers all earlier samples.
            for file in (root / HASH_DIR).glob("[0-9]*"):
                file.replace(file.with_name(f"{number}-{file.name.partition('-')[2]}"))
        elif cohort.equal:
            hashes = hash_samples(root, (inputs[index] for index in cohort.equal))
            write_text(root / HASH_DIR / f"{number}-{EQUAL_FILE}", "\n".join(hashes))
        (root / SEEN_FILE).unlink(missing_ok=True)
    return not carry_over


def _total_usage(entries: Iterable[LedgerEntry], minimum: Totals) -> Totals:
    """Sum the usage of all privacy budgets in a client's ledger, to at least ``minimum``."""
    sums = Totals(events=[], units=[], num_samples=0, bytes=0)
    for stored in entries:
        if "opening_totals" in stored:
            sums = _max_totals(sums, stored["opening_totals"])
        sums["units"].append(get_privacy_unit(stored))
        sums["events"] += [] if stored["event"] is None else [stored["event"]]
        start, stop = stored["row_range"] or (0, 0)
        sums["num_samples"] += stop - start
        sums["bytes"] += stored["wire_bytes"]
    return _max_totals(sums, minimum)


def _max_totals(a: Totals, b: Totals) -> Totals:
    first, second = (count_events(map(PrivacyEvent.from_dict, t["events"])) for t in (a, b))
    return Totals(
        events=[replace(event, count=count).to_dict() for event, count in (first | second).items()],
        units=sorted({*a["units"], *b["units"]}, key=str),
        num_samples=max(a["num_samples"], b["num_samples"]),
        bytes=max(a["bytes"], b["bytes"]),
    )


def _refuse_per_run_ledgers(root: Path) -> None:
    """Reject per-run privacy ledgers, whose DP spending the client's shared ledger omits."""
    for file in root.glob(f"*/*/{LEDGER_FILE}"):
        check_version(None, file.relative_to(root), LedgerError, INCOMPATIBLE_HINT)


def _write_spent(ledger: Ledger) -> None:
    number, entry_hash = ledger.head
    file = ledger.path.with_name(SPENT_FILE)
    snapshot = BudgetSnapshot(number=number, hash=entry_hash, totals=ledger.totals)
    write_json(file, snapshot.model_dump())
    fsync(file)


def _read_spent(root: Path) -> BudgetSnapshot | None:
    file = root / SPENT_FILE
    if not is_file(file):
        return None
    values = read_json_or_none(file)
    if isinstance(values, dict) and "hash" in values:  # Anything else is corrupt, not old.
        check_version(values.get(VERSION_KEY), SPENT_FILE, LedgerError, INCOMPATIBLE_HINT)
    try:
        return BudgetSnapshot.model_validate(values)
    except ValidationError as error:
        raise LedgerError(
            "$key is corrupt.", key=SPENT_FILE, hint="Delete it. The ledger is not affected."
        ) from error
