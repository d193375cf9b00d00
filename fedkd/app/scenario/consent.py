"""Find mistyped entries in ``allow`` lists, which only the installed algorithms can tell."""

from collections.abc import Collection, Iterable
from contextlib import suppress

from fedkd.algorithms import ALGORITHMS
from fedkd.errors import PolicyError, closest
from fedkd.federation.facts import Facts
from fedkd.federation.privacy.allow_list import SHARED_ENTRIES, UNVALIDATED_ROUNDS
from fedkd.federation.privacy.config import PrivacyConfig, PrivacyPolicy

BUILT_IN_ENTRIES = (*SHARED_ENTRIES, "anchored_rounds", UNVALIDATED_ROUNDS, "votes")
_TYPICAL_FACTS = Facts(num_classes=2, num_queries=1000)


def check_scenario_entries(privacy: PrivacyConfig, declared: Collection[str] = ()) -> None:
    """Raise ``PolicyError`` for an entry that is neither built in nor ``declared`` by a step."""
    known = {*BUILT_IN_ENTRIES, *declared}
    # A scenario can list several algorithms, and each experiment checks the entries of its own.
    others = set(ALGORITHMS.names()) - set(map(_algorithm_of, declared))
    lists = (privacy.allow, *(override.allow or () for override in privacy.override))
    names = (entry.removeprefix("-") for entries in lists for entry in entries)
    known |= {name for name in names if _algorithm_of(name) in others}
    _check_known(privacy.allow, known, "privacy.allow")
    for index, override in enumerate(privacy.override):
        _check_known(override.allow or (), known, f"privacy.override.{index}.allow")


def check_policy_entries(policy: PrivacyPolicy) -> None:
    """Raise ``PolicyError`` for an entry of an operator that no installed algorithm declares."""
    known = set(BUILT_IN_ENTRIES)
    entries = [entry for entry in policy.allow if entry.removeprefix("-") not in known]
    if not entries:
        return
    plugins = set(ALGORITHMS.names()) - set(ALGORITHMS.builtin_paths)
    for name in ALGORITHMS.names():
        with suppress(Exception):  # It may need settings, or other data.
            algorithm = ALGORITHMS.parse({"name": name}, "algorithm")
            known.update(algorithm.checked_schedule(_TYPICAL_FACTS).allow_entries)

    def could_be_declared(name: str) -> bool:
        """Other settings can give an algorithm other steps, so only a near miss is a typo."""
        has_owner = bool(plugins) or _algorithm_of(name) in ALGORITHMS.names()
        return has_owner and not closest(name, known)

    doubtful = [entry for entry in entries if not could_be_declared(entry.removeprefix("-"))]
    _check_known(doubtful, known, "allow")


def _algorithm_of(entry: str) -> str:
    """Return the first part of an entry "ALGORITHM.STEP", or "" for any other."""
    return entry.rpartition(".")[0]


def _check_known(entries: Iterable[str], known: Collection[str], key: str) -> None:
    for entry in entries:
        name = entry.removeprefix("-")
        if name not in known:
            raise PolicyError(
                "Unknown entry $value in $key.",
                key=key,
                value=name,
                code="unknown_entry",
                suggestion=closest(name, known),
                hint=f"Valid entries are: {', '.join(sorted(known))}.",
            )
