"""A policy's ``allow`` list: the releases, and uses of its data, that a client consents to.

An entry is a name that steps declare as their ``consent``. A list allows nothing but its entries,
of which "defaults" stands for what an unset list would allow. "-name" excludes a name.
"""

import re
from collections.abc import Collection, Sequence

from fedkd.data.roles.options import option
from fedkd.errors import PolicyError, ScenarioError, StructuredError, argument_name, closest

AllowList = tuple[str, ...]

DEFAULTS = "defaults"
NOT_ALLOWED = "not_allowed"  # the code of a refusal for missing entries
NOISY_STATISTICS = "noisy_statistics"
VALIDATED_ROUNDS = ("anchored_rounds", "validation")
# Rounds without validation have their own entry. A list with only "anchored_rounds" consents to
# one round.
UNVALIDATED_ROUNDS = "unvalidated_rounds"
# A deployed client with a pretrained teacher releases embeddings or subclasses only if it has this
# entry as well as "embeddings".
PRETRAINED_EMBEDDINGS = "pretrained_embeddings"
# A client with this entry adds only a share of a table's noise to a masked sum without DP.
SHARED_NOISE = "shared_noise"
# What "defaults" stands for in a deployment. In a scenario, it stands for everything.
DEFAULT_ENTRIES = (
    "predictions",
    "instance_weights",
    "test_predictions",
    "bias",
    "embeddings",
    "test_metrics",
    "word_counts",
    "topic_summary",
    NOISY_STATISTICS,
)
# The entries that belong to no single algorithm.
SHARED_ENTRIES = (
    DEFAULTS,
    *DEFAULT_ENTRIES,
    "exact_statistics",
    "validation",
    "codistillation",
    "pretraining",
    "student_evaluation",
    "cluster_sums",
    PRETRAINED_EMBEDDINGS,
    SHARED_NOISE,
)
_PROBABILITIES = ("predictions", UNVALIDATED_ROUNDS, "codistillation", "bias", "topic_summary")
# The lists that `fit(share=...)` and `init --share` stand for.
SHARE_LEVELS = {
    "probabilities": _PROBABILITIES,
    "validation": (*_PROBABILITIES, *VALIDATED_ROUNDS),
    "embeddings": (*_PROBABILITIES, "embeddings", PRETRAINED_EMBEDDINGS),
    "statistics": (DEFAULTS,),  # An update needs this to share more than its parent did.
}


def shared_entries(level: object, key: str) -> AllowList:
    """Return the list that a level of sharing stands for. ``key`` is its argument or option."""
    if not (isinstance(level, str) and level in SHARE_LEVELS):
        raise ScenarioError(
            f"$key must be one of {', '.join(map(repr, SHARE_LEVELS))}, not $value.",
            key=key,
            value=level,
            suggestion=closest(str(level), SHARE_LEVELS),
        )
    return SHARE_LEVELS[level]


def is_allowed(entries: Collection[str], name: str, *, deployed: bool) -> bool:
    """Return whether a list allows a name.

    Example:
        >>> is_allowed(["defaults"], "validation", deployed=True)
        False
        >>> is_allowed(["defaults", "-bias"], "validation", deployed=False)
        True
    """
    if f"-{name}" in entries:
        return False
    if name == UNVALIDATED_ROUNDS:
        # They release a part of what validated rounds do, so consent to those covers them, and an
        # exclusion of anchored rounds applies to both kinds.
        is_covered = all(is_allowed(entries, e, deployed=deployed) for e in VALIDATED_ROUNDS)
        return (is_covered or name in entries) and "-anchored_rounds" not in entries
    is_default = DEFAULTS in entries and (name in DEFAULT_ENTRIES or not deployed)
    return is_default or name in entries


def skips_validation(entries: Collection[str]) -> bool:
    """Return whether a scenario's list asks for anchored rounds without validation.

    Example:
        >>> skips_validation(["predictions", "unvalidated_rounds"]), skips_validation(["defaults"])
        (True, False)
    """
    has_rounds = is_allowed(entries, UNVALIDATED_ROUNDS, deployed=False)
    return has_rounds and not all(is_allowed(entries, e, deployed=False) for e in VALIDATED_ROUNDS)


def intersect(own: AllowList, job: AllowList) -> AllowList:
    """Return the list of a deployed client for a job, which can only narrow its own."""
    allowed = [name for name in _included(job) if is_allowed(own, name, deployed=True)]
    if DEFAULTS in job:
        allowed = [*_included(own), *allowed]
    return _join(allowed, [*_excluded(own), *_excluded(job)])


def inherit(shared: AllowList, override: AllowList) -> AllowList:
    """Return the list of a per-client override, in which "defaults" stands for the shared list."""
    if DEFAULTS not in override:
        return override
    added = [name for name in _included(override) if name != DEFAULTS]
    still_excluded = [name for name in _excluded(shared) if name not in added]
    return _join([*_included(shared), *added], [*still_excluded, *_excluded(override)])


def check_syntax(entries: AllowList) -> AllowList:
    """Return a list unchanged, or raise ``ScenarioError`` if it cannot mean what it seems to."""
    for entry in entries:
        if entry == f"-{DEFAULTS}" or not re.fullmatch(r"-?\w[\w.-]*", entry):
            message = "$key lists $value, which is not the name of a release."
            suggestion = closest(entry, SHARED_ENTRIES[1:])
            raise ScenarioError(message, key="allow", value=entry, suggestion=suggestion)
    if entries and not _included(entries):
        message = "$key only excludes releases, so it would allow none."
        hint = f"Write `allow = {[DEFAULTS, *entries]}`."
        raise ScenarioError(message, key="allow", value=list(entries), hint=hint)
    return entries


def not_allowed_error(names: Sequence[str]) -> PolicyError:
    """Build the refusal for missing entries. Its key has the first, since no value is ever sent."""
    listed = _list_entries(names)
    hint = (
        f"To consent, add {listed} to the entries of `allow`. Only if it is unset, write "
        f"`allow = {[DEFAULTS, *names]}`."
    )
    return PolicyError(
        f"This client's policy does not allow {listed}.",
        key=f"allow.{names[0]}",
        value=list(names),
        code=NOT_ALLOWED,
        hint=_with_alternatives(hint, names),
    )


def blame_setting(error: StructuredError, key: str) -> None:
    """Make the result of :func:`not_allowed_error` name the list in a scenario, at ``key``."""
    error.message = f"The run needs {_list_entries(error.value)}, which `{key}` does not allow."
    remedy = how_to_allow(error.value, key)
    error.hint = _with_alternatives(f"To consent, {remedy}.", error.value)


def how_to_allow(names: Sequence[str], key: str = "privacy.allow") -> str:
    """Say how a simulation's caller allows entries: in the list at ``key``, or with ``share``.

    Example:
        >>> how_to_allow(["bias"])
        "add 'bias' to `privacy.allow`"
    """
    if argument_name(key) == key:
        return f"add {_list_entries(names)} to `{key}`"
    levels = [level for level, entries in SHARE_LEVELS.items() if set(names) <= set(entries)]
    return f"pass {option('--share', levels[0] if levels else 'statistics')}"


def _with_alternatives(hint: str, names: Collection[str]) -> str:
    """Add the ways to do without a release, so that nobody consents to more than they must."""
    ways = {
        "embeddings": "Methods such as 'kd' and 'knot' need no embeddings.",
        "bias": "Only `weights = 'bias'` needs 'bias'.",
        "word_counts": "With public documents and `topics.vocabulary.strategy = 'public'`, no "
        "words are counted.",
    }
    return " ".join([hint, *(text for name, text in ways.items() if name in names)])


def _list_entries(names: Sequence[str]) -> str:
    return " and ".join(map(repr, names))


def _included(entries: AllowList) -> list[str]:
    return [entry for entry in entries if not entry.startswith("-")]


def _excluded(entries: AllowList) -> list[str]:
    return [entry.removeprefix("-") for entry in entries if entry.startswith("-")]


def _join(included: Sequence[str], excluded: Sequence[str]) -> AllowList:
    entries = [*included, *(f"-{name}" for name in excluded)]
    return tuple(dict.fromkeys(entries)) if included else ()
