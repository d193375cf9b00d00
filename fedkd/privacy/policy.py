"""The party's policy: the last word on what leaves it, in ``policy.toml`` on its own disk."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, TypeVar, get_args

import tomli_w

from fedkd.errors import PolicyError, expected
from fedkd.files import write_text
from fedkd.privacy.accountant import check_budget
from fedkd.privacy.mechanisms import mechanism_of
from fedkd.requests import RequestKind
from fedkd.scenario.base import path_for_party
from fedkd.scenario.load import validate_file
from fedkd.scenario.privacy import Acceptance, MechanismSpec, Privacy, PrivacyPolicy
from fedkd.scenario.tables import ModelSpec

FILE = "policy.toml"
_ACCEPTED: Mapping[Acceptance, tuple[str, str]] = {
    "accepts_digest": ("learns from the others", "its answers as they are"),
    "accepts_rows": ("learns labelled rows of the server's", "going on without them"),
    "accepts_student": ("measures the student", "going on without it"),
}
Number = TypeVar("Number", int, float)


def read_policy(folder: Path) -> PrivacyPolicy | None:
    """Return the policy in a party's folder, or None where it has written none.

    Raises :class:`PolicyError` naming the line where the file does not parse: a party whose policy
    cannot be read must not guess it.
    """
    file = folder / FILE
    if not file.is_file():
        return None
    try:
        text = file.read_text(encoding="utf-8")
        return parse_policy(tomllib.loads(text), text)
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise PolicyError(f"Expected {FILE} to be TOML: {error}. Try mending that line.") from error


@cache
def open_policy() -> PrivacyPolicy:
    """Return the policy of a party that has written none: everything is allowed."""
    return PrivacyPolicy()


def parse_policy(values: dict[str, Any], text: str = "") -> PrivacyPolicy:
    """Turn plain values into a policy; raises :class:`PolicyError` naming key and line."""
    return validate_file(PrivacyPolicy, values, FILE, text, error_type=PolicyError)


@contextmanager
def as_in_scenario(privacy: Privacy, index: int, name: str) -> Iterator[None]:
    """Call a party's keys in mistakes of the block as the scenario's [privacy] has them.

    Args:
        privacy: that table.
        index: the party's number, from 0.
        name: the party's name.
    """
    try:
        yield
    except PolicyError as error:
        key = (error.key or "").removeprefix("privacy.")
        if error.file is None and key in PrivacyPolicy.model_fields:
            keys, party = (key, "mechanism"), (index, name)
            error.key = path_for_party("privacy", privacy, privacy.override, keys, party)
        raise


def calibrate_policy(policy: PrivacyPolicy, rows: int, labels: int) -> PrivacyPolicy:
    """Return the policy with the noise set so that answers for ``rows`` rows use up epsilon.

    Private training is calibrated when it starts. Raises :class:`PolicyError` where neither noise
    nor a budget is given.
    """
    mechanism = mechanism_of(policy)
    if mechanism.calibrated:
        return policy
    if policy.epsilon is None:
        name = mechanism.name
        raise PolicyError(
            expected("epsilon", None, f"be given for {name!r} without noise", "epsilon = 3")
        )
    check_budget(policy.epsilon, policy.delta)
    mechanism = mechanism.calibrate(rows, labels, policy.epsilon, policy.delta)
    return policy.model_copy(update={"mechanism": mechanism.spec})


def write_policy(folder: Path, policy: PrivacyPolicy) -> None:
    """Write the policy of the party whose folder this is."""
    values = json.loads(policy.model_dump_json(exclude_unset=True, exclude_none=True))
    head = "# What this party lets out, and at what price. The party alone reads and changes it.\n"
    write_text(folder / FILE, head + tomli_w.dumps(values))


def merge_policies(party_policy: PrivacyPolicy, scenario_policy: PrivacyPolicy) -> PrivacyPolicy:
    """Return the party's policy with a scenario's laid over it where that is stricter.

    Raises :class:`PolicyError` where the scenario asks for what the policy does not allow.
    """
    if party_policy.unit and scenario_policy.unit and party_policy.unit != scenario_policy.unit:
        raise PolicyError(
            expected(
                "privacy.unit",
                scenario_policy.unit,
                f"be the policy's {party_policy.unit!r}",
                "that unit",
            )
        )
    mechanism = _merge_mechanisms(party_policy, scenario_policy.mechanism)
    values = {
        "unit": party_policy.unit or scenario_policy.unit,
        "epsilon": _choose(min, party_policy.epsilon, scenario_policy.epsilon),
        "delta": min(party_policy.delta, scenario_policy.delta),
        "words_epsilon": _choose(min, party_policy.words_epsilon, scenario_policy.words_epsilon),
        "mechanism": mechanism,
        "accepts": party_policy.accepts,
        "requests": _merge_requests(party_policy, scenario_policy, mechanism),
        "most_rows": _choose(min, party_policy.most_rows, scenario_policy.most_rows),
        "most_bytes": _choose(min, party_policy.most_bytes, scenario_policy.most_bytes),
        "minimum_rows": max(party_policy.minimum_rows, scenario_policy.minimum_rows),
        "least_parties": _choose(max, party_policy.least_parties, scenario_policy.least_parties),
        "near_duplicates": _choose(
            min, party_policy.near_duplicates, scenario_policy.near_duplicates
        ),
        **{
            key: getattr(scenario_policy, key) is not False and getattr(party_policy, key)
            for key in get_args(Acceptance)
        },
    }
    settings = {key: value for key, value in values.items() if value is not None}
    return parse_policy(settings)


def check_policy(policy: PrivacyPolicy, rows: int | None) -> None:
    """Raise :class:`PolicyError` unless the policy means something for a party of ``rows`` rows.

    None where a teacher that existed before does not say how many it was trained on.
    """
    if rows is not None and rows < policy.minimum_rows:
        raise PolicyError(
            expected(
                "minimum_rows",
                policy.minimum_rows,
                "be at most the number of private rows, which is smaller",
                "taking part with more rows",
            )
        )
    mechanism = mechanism_of(policy)
    if rows is not None and rows < mechanism.least_rows:
        relation = f"be at least {mechanism.least_rows} for {mechanism.name!r}"
        raise PolicyError(expected("private rows", "fewer", relation, "fewer mechanism.teachers"))
    if policy.epsilon is not None and mechanism.unit is None:
        raise PolicyError(
            expected(
                "mechanism",
                mechanism.name,
                "bound epsilon",
                "name = 'dp-sgd', or beside [topics] words_epsilon, for the words alone",
            )
        )
    if mechanism.unit is not None and policy.delta * (rows or 1) >= 1:
        raise PolicyError(
            expected("delta", policy.delta, "be below 1 / rows of the party", "delta = 1e-6")
        )


def require_own_texts(policy: PrivacyPolicy, *, delivered: bool) -> None:
    """Raise :class:`PolicyError` where near duplicates are counted among texts of the server's own.

    It could send one text after the other, and learn from the refusals which ones the party holds.
    """
    if delivered and policy.near_duplicates is not None:
        raise PolicyError(
            expected(
                "near_duplicates",
                policy.near_duplicates,
                "be absent where the server sends the public texts",
                "data.transfer.delivery = 'local'",
            )
        )


def _merge_requests(
    party_policy: PrivacyPolicy, scenario_policy: PrivacyPolicy, mechanism: MechanismSpec
) -> tuple[RequestKind, ...] | None:
    """Return the kinds of request that both allow and the mechanism covers; None for all such."""
    lists = [p.requests for p in (scenario_policy, party_policy) if p.requests is not None]
    if not lists:
        return None
    covered = PrivacyPolicy(mechanism=mechanism).covered_requests
    return tuple(kind for kind in lists[0] if all(kind in allowed for allowed in (*lists, covered)))


def check_requests(policy: PrivacyPolicy, asked: Mapping[RequestKind, str]) -> None:
    """Raise :class:`PolicyError` for a policy that refuses what no scenario goes on without.

    Args:
        policy: a party's.
        asked: the kinds of request that a scenario makes, and what in it asks for each.
    """
    for kind, source in asked.items():
        if kind in policy.allowed_requests:
            continue
        if kind in policy.covered_requests:
            given, remedy = list(policy.requests or ()), "adding it, or leaving requests out"
            relation = f"hold {kind!r}, which {source} asks for"
            raise PolicyError(expected("privacy.requests", given, relation, remedy))
        relation = f"cover {kind!r}, which {source} asks for"
        remedy = "another mechanism, or other methods"
        raise PolicyError(expected("privacy.mechanism", policy.mechanism.name, relation, remedy))


def narrow_requests(policy: PrivacyPolicy, asked: Collection[RequestKind]) -> PrivacyPolicy:
    """Return the policy without requests that nobody has a reason to make.

    One whose list lacks digests says so to each, for without a word it would be out of the round.
    """
    kinds = tuple(kind for kind in policy.allowed_requests if kind in asked)
    if "digest" in asked and "digest" not in kinds:
        return policy.model_copy(update={"requests": (*kinds, "digest"), "accepts_digest": False})
    return policy.model_copy(update={"requests": kinds})


def check_accepts(policy: PrivacyPolicy, key: Acceptance, *, deployed: bool) -> None:
    """Raise :class:`PolicyError` for a party that does not take what comes from outside.

    Args:
        policy: the party's.
        key: that of the policy which says so.
        deployed: whether it is a real one, which has to say that it does.
    """
    accepts: bool | None = getattr(policy, key)
    if not (not deployed if accepts is None else accepts):
        relation, remedy = _ACCEPTED[key]
        raise PolicyError(expected(key, accepts, f"be true for a party that {relation}", remedy))


def check_teacher(policy: PrivacyPolicy, teacher: ModelSpec, *, finished: bool) -> None:
    """Raise :class:`PolicyError` for a teacher that the policy's mechanism cannot train.

    Args:
        policy: a party's.
        teacher: its teacher's kind and settings.
        finished: whether that is one which exists already.
    """
    mechanism, settings = mechanism_of(policy), teacher.settings
    if not mechanism.trains_teacher:
        return
    if finished:
        relation = f"need no training, for teacher {teacher.model!r} was trained before, without it"
        remedy = "name = 'gaussian', on the answers"
        raise PolicyError(expected("mechanism", mechanism.name, relation, remedy))
    for key in {"loss", "class_weights"} & settings.keys():
        relation = f"be absent beside {mechanism.name!r}, which learns by cross-entropy"
        raise PolicyError(expected(f"teacher.{key}", settings[key], relation, "leaving it out"))


def _merge_mechanisms(party_policy: PrivacyPolicy, mechanism: MechanismSpec) -> MechanismSpec:
    if mechanism.name == party_policy.mechanism.name:
        return mechanism_of(party_policy).merge(mechanism.resolve()).spec
    if mechanism.name == "none":
        return party_policy.mechanism
    if party_policy.mechanism.name != "none" or mechanism.name not in party_policy.accepts:
        allowed = (
            party_policy.accepts
            if party_policy.mechanism.name == "none"
            else (party_policy.mechanism.name,)
        )
        raise PolicyError(
            expected(
                "privacy.mechanism",
                mechanism.name,
                f"be one of {', '.join(allowed)}",
                f"accepts = ['{mechanism.name}'] in {FILE}",
            )
        )
    return mechanism


def _choose(
    choose: Callable[..., Number | None], first: Number | None, second: Number | None
) -> Number | None:
    """Return the smaller or the larger of two limits, or the one that there is."""
    return choose((v for v in (first, second) if v is not None), default=None)
