"""Cohorts: the people whom each of a deployed client's privacy budgets covers.

Budgets for disjoint cohorts do not add up (parallel composition; McSherry, 2009). A client
recognizes its earlier cohorts by keyed hashes of their samples and of their people's IDs.
Both depend on the group column, so only data with the same one can be compared.
"""

import hmac
import re
import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from fedkd._utils.file_access import is_file
from fedkd._utils.files import read_json
from fedkd.federation.privacy.keystream import KEY_FILE, load_noise_secret
from fedkd.federation.privacy.ledger import LEDGER_FILE, iter_entries

HASH_DIR = "rows"  # Each file's name starts with the number of its budget's first ledger entry.
EQUAL_FILE = "equal.txt"  # the earlier samples that an operator has confirmed as coincidences
COLUMN_SUFFIX = ".column"  # of a JSON file that names a dataset's group column
MAX_EQUAL_SHARE = 0.05  # of a cohort, beyond the share that also repeats within it


@dataclass(frozen=True)
class Cohort:
    """A client's data, compared with that of all its budgets so far.

    Attributes:
        known: Indices of the samples whose person an earlier budget covers. Jobs leave them out.
        equal: Indices of the other samples that equal an earlier one.
        is_new: Whether the samples that are not ``known`` can be taken for other people's.
    """

    known: tuple[int, ...] = ()
    equal: tuple[int, ...] = ()
    is_new: bool = False


def compare_cohort(
    root: Path, keys: Sequence[str], groups: Sequence[str] = (), column: str | None = None
) -> Cohort:
    """Look up samples in the earlier budgets of a client.

    Args:
        root: The client's state directory.
        keys: The content key of each sample.
        groups: The ID of each sample's person, if known.
        column: The name of the column with these IDs.
    """
    if other_group_columns(root, column):
        return Cohort()
    earlier = earlier_datasets(root)
    used = set[str]().union(*earlier)
    if used and not is_file(root / KEY_FILE):  # An overlap cannot be ruled out.
        return Cohort()
    known = find_people(root, groups, used)
    rest = {index: row for index, row in enumerate(hash_samples(root, keys)) if index not in known}
    equal = tuple(index for index, row in rest.items() if row in used)

    counts = Counter(rest.values())
    # Samples with few distinct values match other people's about as often as each other.
    num_repeated = sum(count for count in counts.values() if count > 1)
    limit = MAX_EQUAL_SHARE * len(rest) + num_repeated
    if not groups:
        limit = min(limit, len(rest) / 2)
    includes_dataset = any(2 * len(old & counts.keys()) >= len(old) for old in earlier)
    is_new = len(equal) < limit and not includes_dataset
    return Cohort(tuple(sorted(known)), equal, is_new)


def other_group_columns(root: Path, column: str | None, without: int | None = None) -> list[str]:
    """Describe the group columns other than ``column`` by which a client's budgets know people.

    Args:
        root: The client's state directory.
        column: Its current ``data.group_column``.
        without: The number of the current budget, to consider only earlier ones.
    """
    files = (root / HASH_DIR).glob(f"*{COLUMN_SUFFIX}")
    used = {read_json(file) for file in files if not file.name.startswith(f"{without}-")}
    others = sorted(repr(name) if name else "unset" for name in used - {column})
    ledger = root / LEDGER_FILE
    if others or column or not (is_file(ledger) and earlier_datasets(root, without)):
        return others
    # fedkd 0.4 did not record the name, but person-level releases had such a column.
    return ["set"] if any(entry["unit"] == "person" for entry in iter_entries(ledger)) else []


def hash_samples(root: Path, keys: Iterable[str]) -> list[str]:
    """Return the HMAC of each content key, without its case and whitespace."""
    keys = list(keys) or [""]  # A model without data always overlaps with its predecessor.
    # Not `normalize_text`: any change to these stored hashes would forget spent budgets.
    words = (unicodedata.normalize("NFKC", key).lower().split() for key in keys)
    return keyed_hashes(load_noise_secret(root), "row", map(" ".join, words))


def hash_people(root: Path, groups: Iterable[str]) -> list[str]:
    """Return the HMAC of each ID, without its case and leading zeros, which exports often lose."""
    folded = (unicodedata.normalize("NFKC", group).casefold() for group in groups)
    unpadded = (re.sub(r"(?<!\d)0+(?=\d)", "", group) for group in folded)
    return keyed_hashes(load_noise_secret(root), "person", unpadded)


def find_people(root: Path, groups: Sequence[str], hashes: set[str]) -> set[int]:
    """Return the indices of the IDs that are among the ``hashes`` of earlier budgets."""
    as_written = keyed_hashes(load_noise_secret(root), "person", groups)  # as fedkd 0.4 stored them
    spellings = zip(hash_people(root, groups), as_written, strict=True)
    return {index for index, pair in enumerate(spellings) if not hashes.isdisjoint(pair)}


def keyed_hashes(secret: bytes, kind: str, values: Iterable[str]) -> list[str]:
    """Return the HMAC of each value. Those of different kinds never match."""
    messages = (f"{kind}\x1f{value}".encode() for value in values)
    return [hmac.digest(secret, message, "sha256").hex()[:32] for message in messages]


def earlier_datasets(root: Path, without: int | None = None) -> list[set[str]]:
    """Return the hashes of each dataset that a budget covers, except for the budget ``without``."""
    return [
        set(file.read_text(encoding="utf-8").split())
        for file in (root / HASH_DIR).glob("*.txt")
        if not (file.name.startswith(f"{without}-") or file.name.endswith(EQUAL_FILE))
    ]
