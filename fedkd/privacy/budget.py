"""The budget of a client: what its runs have spent, all in one ledger at its root.

A ledger cannot tell that its own end is missing. On real machines there are two witnesses: a file
beside it, and the server, which names in each request the newest entry that it has seen. Where
either has seen more than the ledger holds, the client answers nothing.

A budget belongs to private rows. Other rows get another one by an entry of the ledger that says
why, and only if none of them was in a budget before: keyed digests of all rows lie beside the
ledger.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import ValidationError

from fedkd._utils.files import (
    file_lock,
    fsync,
    hash_file,
    read_json_or_none,
    read_rows,
    write_json,
    write_text,
)
from fedkd.data.samples import normalize_text
from fedkd.errors import BudgetError, LedgerError, expected
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY, check_version
from fedkd.privacy.accountant import PrivacyEvent, count_events, epsilon_rdp
from fedkd.privacy.guarantee import UNPROTECTED, get_privacy_unit
from fedkd.privacy.keystream import KEY_FILE, load_noise_secret
from fedkd.privacy.ledger import (
    INCOMPATIBLE_HINT,
    LEDGER_FILE,
    Ledger,
    LedgerEntry,
    Totals,
    iter_entries,
    new_budget_entry,
    open_ledger,
)
from fedkd.protocol.receipts import EntrySigner
from fedkd.scenario.base import BaseConfig
from fedkd.scenario.privacy import PrivacyPolicy

SPENT_FILE = "spent.json"
SEEN_FILE = "seen.json"
LOCK_FILE = "budget.lock"
_ROWS = "rows"
_MAX_ENTRIES = 2**40  # a server that claims more would use up the numbers of all entries to come
_REMEDY = "`fedkd deploy new-budget DIR --reason ...`"


class BudgetSnapshot(BaseConfig):
    """What a ledger held when it was last written.

    Attributes:
        number: of its newest entry.
        hash: of that entry.
        totals: what was spent by then.
    """

    number: int
    hash: str
    totals: Totals
    format_version: int = FORMAT_VERSION


@dataclass(frozen=True)
class Budget:
    """A client's ledger as one of its runs writes it, under the client's lock.

    Attributes:
        ledger: of all runs at the client's root.
        run: configuration and seed. None in a simulation, where every run has a root of its own, no
            crash costs anything, and nobody bears witness.
    """

    ledger: Ledger
    run: str | None = None

    def tag_entry(self, entry: LedgerEntry, origin: str = "") -> LedgerEntry:
        """Return an entry as it stands in this ledger, which tells runs and origins apart.

        A simulation's has one run, and no origins in the first round, where there is one teacher.
        """
        if self.run is not None:
            return {**entry, "run": self.run, "origin": origin}
        return {**entry, "origin": origin} if origin else entry

    def is_accounted(self, event: PrivacyEvent, origin: str) -> bool:
        """Whether an event, whatever its count, was spent on this origin before."""
        return (replace(event, count=1), origin or None) in self.ledger.accounted

    def record(self, entry: LedgerEntry, sign: EntrySigner | None = None) -> LedgerEntry:
        """Write an entry, on disk before this returns, and return its line.

        ``sign`` gives the receipt that stands in the line, on real machines.
        """
        line = self.ledger.append(entry, sign)
        if self.run is not None and line["hash"] == self.ledger.head[1]:
            fsync(self.ledger.path)
            _write_spent(self.ledger)
        return line

    def check_witness(self, witness: str, number: int, entry_hash: str) -> None:
        """Raise :class:`LedgerError` where a witness has seen an entry that is not here."""
        ledger = self.ledger
        if ledger.hashes.get(number) == entry_hash or number < ledger.budget_start:
            return
        raise LedgerError(
            f"Expected {LEDGER_FILE} to hold entry {number} as {witness} has seen it; it ends with entry "
            f"{ledger.head[0]}. It was cut, replaced or removed, or this folder is a copy: "
            "nothing leaves, for what was spent is not known. Try putting the whole ledger back, "
            f"or where it is lost {_REMEDY}."
        )

    def check_server(self, number: int, entry_hash: str) -> None:
        """Raise :class:`LedgerError` where the server has seen an entry that is not here.

        Its number is kept for :func:`start_new_budget`, whose entry counts on from there.
        """
        try:
            self.check_witness("the server", number, entry_hash)
        except LedgerError:
            if number < _MAX_ENTRIES:  # else it is made up, to leave no number for the next entry
                write_json(self.ledger.path.with_name(SEEN_FILE), number)
            raise

    def bind_dataset(self, private: Path) -> None:
        """Write down that this budget is spent on the rows of a file, which is read once for that.

        Raises :class:`BudgetError` for rows of an earlier budget, which would be forgotten.
        """
        if self.run is None or not private.is_file():
            return
        root, begun = self.ledger.path.parent, f"{self.ledger.budget_start}-"
        file = root / _ROWS / f"{begun}{hash_file(private)[:16]}.txt"
        if not file.is_file():
            marks = _mark_rows(root, read_rows(private)["text"])
            known = len(marks & _known_rows(root, but=begun))
            if known:
                relation = "be in no earlier budget"
                raise BudgetError(expected("private rows", known, relation, _REMEDY))
            write_text(file, "\n".join(sorted(marks)) + "\n")


def open_budget(root: Path, run: str | None) -> Budget:
    """Return the budget at a client's root; a caller that writes to it holds its lock.

    Args:
        root: the client's folder, of all configurations and seeds in a deployment.
        run: see :class:`Budget`.
    Raises:
        LedgerError: the ledger was changed, or holds less than ``spent.json`` has seen.
    """
    spent = None
    if run is not None:
        _refuse_per_run_ledgers(root)
        spent = _read_spent(root)  # read first, as it is written last
    budget = Budget(open_ledger((root / LEDGER_FILE).resolve()).refresh(), run)
    if spent is not None:
        budget.check_witness(SPENT_FILE, spent.number, spent.hash)
    return budget


def describe_budget(root: Path, policy: PrivacyPolicy) -> str:
    """Return what a deployed client has spent, and what its policy allows, for its operator.

    Raises :class:`LedgerError` where that is not known.
    """
    ledger, seen = open_budget(root, "").ledger, read_json_or_none(root / SEEN_FILE)
    spent = ", ".join(
        f"{out}{'' if most is None else f' of {most}'} {name}"
        for out, most, name in (
            (ledger.samples_released, policy.max_queries, "rows"),
            (ledger.bytes_sent, policy.max_bytes, "bytes"),
        )
    )
    if ledger.events:
        cap = "" if policy.epsilon is None else f" of {policy.epsilon:g}"
        epsilon = epsilon_rdp(ledger.events, policy.delta)
        spent = f"epsilon {epsilon:.4g}{cap} at delta {policy.delta:g}, {spent}"
    if policy.epsilon is not None and UNPROTECTED in ledger.units:
        spent += (
            f"; a part of it has no guarantee, so no new answer leaves under epsilon = "
            f"{policy.epsilon:g}: it needs other rows and {_REMEDY}"
        )
    if isinstance(seen, int) and seen > ledger.head[0]:
        spent += f"; the server says that it has seen entry {seen} of {LEDGER_FILE}, which is missing here"
    return f"spent so far in all runs: {spent}"


def is_ledger_lost(root: Path) -> bool:
    """Whether the server has seen answers of which nothing that is left at a client can tell."""
    return (root / SEEN_FILE).is_file() and not _known_rows(root)


def start_new_budget(root: Path, client: str, reason: str, texts: Iterable[str]) -> bool:
    """Begin another budget in a client's ledger, and return whether it begins with nothing spent.

    It does for rows that no budget was spent on, where that can be told. Else it begins with all
    that was ever spent, as far as ``spent.json`` and the ledger, or what is left of it, can tell.

    Args:
        root: of a deployed client.
        client: its name.
        reason: why, for the ledger.
        texts: the private rows from now on.
    """
    with file_lock(root / LOCK_FILE):
        _refuse_per_run_ledgers(root)
        path = (root / LEDGER_FILE).resolve()
        lines = list(iter_entries(path)) if path.is_file() else []
        spent, seen = _read_spent(root), read_json_or_none(root / SEEN_FILE)
        known = [-1 if spent is None else spent.number, seen if isinstance(seen, int) else -1]
        number = max(*known, *(line.get("number", -1) for line in lines), -1) + 1
        totals = Totals(events=[], units=[], num_samples=0, bytes=0)
        known_rows = _known_rows(root)
        # Without the key that marked them nobody can tell old rows from new ones.
        unreadable = bool(known_rows) and not (root / KEY_FILE).is_file()
        continued = unreadable or bool(_mark_rows(root, texts) & known_rows)
        if continued:
            totals = _sum_up(lines, totals if spent is None else spent.totals)
        try:
            ledger = open_ledger(path).refresh()
        except LedgerError:  # its whole lines are counted, and the next ledger begins without it
            path.replace(path.with_name(f"ledger-until-{number}.jsonl"))
            ledger = open_ledger(path).refresh()
        ledger.append(new_budget_entry(client, reason, totals, number))
        fsync(path)
        _write_spent(ledger)
        if continued:  # what all rows so far have cost is in this budget
            for file in (root / _ROWS).glob("*.txt"):
                file.replace(file.with_name(f"{number}-{file.name.partition('-')[2]}"))
        (root / SEEN_FILE).unlink(missing_ok=True)
    return not continued


def _sum_up(lines: Iterable[LedgerEntry], known: Totals) -> Totals:
    """Return what all budgets in a ledger have spent together, and at least what is known."""
    sums = Totals(events=[], units=[], num_samples=0, bytes=0)
    for line in lines:
        if "opening_totals" in line:
            sums = _at_least(sums, line["opening_totals"])
        sums["units"].append(get_privacy_unit(line))
        sums["events"] += [] if line["event"] is None else [line["event"]]
        sums["num_samples"] += (
            0 if line["row_range"] is None else line["row_range"][1] - line["row_range"][0]
        )
        sums["bytes"] += line["wire_bytes"]
    return _at_least(sums, known)


def _at_least(sums: Totals, known: Totals) -> Totals:
    """Return the larger of both, event by event."""
    first, second = (
        count_events(map(PrivacyEvent.from_dict, totals["events"])) for totals in (sums, known)
    )
    events = [replace(event, count=count).to_dict() for event, count in (first | second).items()]
    rows, size = max(sums["num_samples"], known["num_samples"]), max(sums["bytes"], known["bytes"])
    units = sorted({*sums["units"], *known["units"]}, key=str)
    return Totals(events=events, units=units, num_samples=rows, bytes=size)


def _mark_rows(root: Path, texts: Iterable[str]) -> set[str]:
    """Return keyed digests of private texts, which tell nothing to who has not the client's key.

    A table that was only exported again, with other blanks or capitals, has the same.
    """
    secret = load_noise_secret(root)
    marks = (
        hmac.digest(secret, b"row\x1f" + normalize_text(text).encode(), "sha256") for text in texts
    )
    return {mark.hex()[:32] for mark in marks}


def _known_rows(root: Path, but: str = "-") -> set[str]:
    """Return the marks of all rows that a budget was spent on, but for one budget's files."""
    files = [file for file in (root / _ROWS).glob("*.txt") if not file.name.startswith(but)]
    return {mark for file in files for mark in file.read_text(encoding="utf-8").split()}


def _refuse_per_run_ledgers(root: Path) -> None:
    """Refuse ledgers in run directories, whose spending the shared ledger does not include."""
    for file in root.glob(f"*/*/{LEDGER_FILE}"):
        check_version(None, file.relative_to(root), LedgerError, INCOMPATIBLE_HINT)


def _write_spent(ledger: Ledger) -> None:
    number, entry_hash = ledger.head
    file = ledger.path.with_name(SPENT_FILE)
    write_json(
        file, BudgetSnapshot(number=number, hash=entry_hash, totals=ledger.totals).model_dump()
    )
    fsync(file)


def _read_spent(root: Path) -> BudgetSnapshot | None:
    """Return what the ledger held; raises :class:`LedgerError` for a file that does not say so."""
    file = root / SPENT_FILE
    if not file.is_file():
        return None
    values = read_json_or_none(file)
    if isinstance(values, dict) and "hash" in values:  # anything else is corrupt, not old
        check_version(values.get(VERSION_KEY), SPENT_FILE, LedgerError, INCOMPATIBLE_HINT)
    try:
        return BudgetSnapshot.model_validate(values)
    except ValidationError as error:
        raise LedgerError(
            expected(SPENT_FILE, "damaged", "be as fedkd wrote it", "removing it: the ledger stays")
        ) from error
