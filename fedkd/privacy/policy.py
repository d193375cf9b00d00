"""The client's policy: the last word on what leaves it, in ``policy.toml`` on its own disk."""

from __future__ import annotations

import json
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, TypeVar, get_args

import tomli_w

from fedkd._utils.files import write_text
from fedkd.errors import PolicyError, expected
from fedkd.privacy.accountant import check_budget
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.requests import RequestKind
from fedkd.scenario.base import client_key_path
from fedkd.scenario.config import ModelSpec
from fedkd.scenario.load import validate_file
from fedkd.scenario.privacy import ConsentKey, MechanismSpec, PrivacyConfig, PrivacyPolicy

POLICY_FILE = "policy.toml"
_ACCEPTED: Mapping[ConsentKey, tuple[str, str]] = {
    "allow_codistillation": ("learns from the others", "its answers as they are"),
    "allow_pretraining": ("learns labeled rows of the server's", "going on without them"),
    "allow_student_evaluation": ("measures the student", "going on without it"),
}
Number = TypeVar("Number", int, float)


def read_policy(folder: Path) -> PrivacyPolicy | None:
    """Return the policy in a client's folder, or None where it has written none.

    Raises :class:`PolicyError` naming the line where the file does not parse: a client whose policy
    cannot be read must not guess it.
    """
    file = folder / POLICY_FILE
    if not file.is_file():
        return None
    try:
        text = file.read_text(encoding="utf-8")
        return parse_policy(tomllib.loads(text), text)
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise PolicyError(
            f"Expected {POLICY_FILE} to be TOML: {error}. Try mending that line."
        ) from error


@cache
def permissive_policy() -> PrivacyPolicy:
    """Return the policy of a client that has written none: everything is allowed."""
    return PrivacyPolicy()


def parse_policy(values: dict[str, Any], text: str = "") -> PrivacyPolicy:
    """Turn plain values into a policy; raises :class:`PolicyError` naming key and line."""
    return validate_file(PrivacyPolicy, values, POLICY_FILE, text, error_type=PolicyError)


@contextmanager
def scenario_error_paths(privacy: PrivacyConfig, index: int, name: str) -> Iterator[None]:
    """Call a client's keys in mistakes of the block as the scenario's [privacy] has them.

    Args:
        privacy: that table.
        index: the client's number, from 0.
        name: the client's name.
    """
    try:
        yield
    except PolicyError as error:
        key = (error.key or "").removeprefix("privacy.")
        if error.file is None and key in PrivacyPolicy.model_fields:
            keys, client = (key, "mechanism"), (index, name)
            error.key = client_key_path("privacy", privacy, privacy.override, keys, client)
        raise


def calibrate_policy(policy: PrivacyPolicy, num_samples: int, num_classes: int) -> PrivacyPolicy:
    """Return the policy with the noise set so that answers for ``num_samples`` rows use up epsilon.

    Private training is calibrated when it starts. Raises :class:`PolicyError` where neither noise
    nor a budget is given.
    """
    mechanism = get_mechanism(policy)
    if mechanism.is_calibrated:
        return policy
    if policy.epsilon is None:
        name = mechanism.name
        raise PolicyError(
            expected("epsilon", None, f"be given for {name!r} without noise", "epsilon = 3")
        )
    check_budget(policy.epsilon, policy.delta)
    mechanism = mechanism.calibrate(num_samples, num_classes, policy.epsilon, policy.delta)
    return policy.model_copy(update={"mechanism": mechanism.spec})


def write_policy(folder: Path, policy: PrivacyPolicy) -> None:
    """Write the policy of the client whose folder this is."""
    values = json.loads(policy.model_dump_json(exclude_unset=True, exclude_none=True))
    head = (
        "# What this client lets out, and at what price. The client alone reads and changes it.\n"
    )
    write_text(folder / POLICY_FILE, head + tomli_w.dumps(values))


def merge_policies(client_policy: PrivacyPolicy, scenario_policy: PrivacyPolicy) -> PrivacyPolicy:
    """Return the client's policy with a scenario's laid over it where that is stricter.

    Raises :class:`PolicyError` where the scenario asks for what the policy does not allow.
    """
    if client_policy.unit and scenario_policy.unit and client_policy.unit != scenario_policy.unit:
        raise PolicyError(
            expected(
                "privacy.unit",
                scenario_policy.unit,
                f"be the policy's {client_policy.unit!r}",
                "that unit",
            )
        )
    mechanism = _merge_mechanisms(client_policy, scenario_policy.mechanism)
    values = {
        "unit": client_policy.unit or scenario_policy.unit,
        "epsilon": _choose(min, client_policy.epsilon, scenario_policy.epsilon),
        "delta": min(client_policy.delta, scenario_policy.delta),
        "vocabulary_epsilon": _choose(
            min, client_policy.vocabulary_epsilon, scenario_policy.vocabulary_epsilon
        ),
        "mechanism": mechanism,
        "allowed_mechanisms": client_policy.allowed_mechanisms,
        "allowed_requests": _merge_requests(client_policy, scenario_policy, mechanism),
        "max_queries": _choose(min, client_policy.max_queries, scenario_policy.max_queries),
        "max_bytes": _choose(min, client_policy.max_bytes, scenario_policy.max_bytes),
        "min_train_samples": max(
            client_policy.min_train_samples, scenario_policy.min_train_samples
        ),
        "min_clients": _choose(max, client_policy.min_clients, scenario_policy.min_clients),
        "max_near_duplicate_fraction": _choose(
            min,
            client_policy.max_near_duplicate_fraction,
            scenario_policy.max_near_duplicate_fraction,
        ),
        **{
            key: getattr(scenario_policy, key) is not False and getattr(client_policy, key)
            for key in get_args(ConsentKey)
        },
    }
    settings = {key: value for key, value in values.items() if value is not None}
    return parse_policy(settings)


def check_policy(policy: PrivacyPolicy, num_samples: int | None) -> None:
    """Raise :class:`PolicyError` unless the policy means something for a client of ``num_samples`` rows.

    None where a teacher that existed before does not say how many it was trained on.
    """
    if num_samples is not None and num_samples < policy.min_train_samples:
        raise PolicyError(
            expected(
                "min_train_samples",
                policy.min_train_samples,
                "be at most the number of private rows, which is smaller",
                "taking part with more rows",
            )
        )
    mechanism = get_mechanism(policy)
    if num_samples is not None and num_samples < mechanism.min_train_samples:
        relation = f"be at least {mechanism.min_train_samples} for {mechanism.name!r}"
        raise PolicyError(
            expected("private rows", "fewer", relation, "fewer mechanism.num_teachers")
        )
    if policy.epsilon is not None and mechanism.unit is None:
        raise PolicyError(
            expected(
                "mechanism",
                mechanism.name,
                "bound epsilon",
                "name = 'dp-sgd', or beside [topics] vocabulary_epsilon, for the words alone",
            )
        )
    if mechanism.unit is not None and policy.delta * (num_samples or 1) >= 1:
        raise PolicyError(
            expected("delta", policy.delta, "be below 1 / rows of the client", "delta = 1e-6")
        )


def require_local_texts(policy: PrivacyPolicy, *, delivered: bool) -> None:
    """Raise :class:`PolicyError` where near duplicates are counted among texts of the server's own.

    It could send one text after the other, and learn from the refusals which ones the client holds.
    """
    if delivered and policy.max_near_duplicate_fraction is not None:
        raise PolicyError(
            expected(
                "max_near_duplicate_fraction",
                policy.max_near_duplicate_fraction,
                "be absent where the server sends the public texts",
                "data.transfer.delivery = 'local'",
            )
        )


def _merge_requests(
    client_policy: PrivacyPolicy, scenario_policy: PrivacyPolicy, mechanism: MechanismSpec
) -> tuple[RequestKind, ...] | None:
    """Return the kinds of request that both allow and the mechanism covers; None for all such."""
    lists = [
        p.allowed_requests
        for p in (scenario_policy, client_policy)
        if p.allowed_requests is not None
    ]
    if not lists:
        return None
    covered = PrivacyPolicy(mechanism=mechanism).covered_requests
    return tuple(kind for kind in lists[0] if all(kind in allowed for allowed in (*lists, covered)))


def check_requests(policy: PrivacyPolicy, requested: Mapping[RequestKind, str]) -> None:
    """Raise :class:`PolicyError` for a policy that refuses what no scenario goes on without.

    Args:
        policy: a client's.
        requested: the kinds of request that a scenario makes, and what in it asks for each.
    """
    for kind, source in requested.items():
        if kind in policy.effective_requests:
            continue
        if kind in policy.covered_requests:
            given, remedy = (
                list(policy.allowed_requests or ()),
                "adding it, or leaving allowed_requests out",
            )
            relation = f"hold {kind!r}, which {source} asks for"
            raise PolicyError(expected("privacy.allowed_requests", given, relation, remedy))
        relation = f"cover {kind!r}, which {source} asks for"
        remedy = "another mechanism, or other methods"
        raise PolicyError(expected("privacy.mechanism", policy.mechanism.name, relation, remedy))


def restrict_requests(policy: PrivacyPolicy, requested: Collection[RequestKind]) -> PrivacyPolicy:
    """Return the policy without requests that nobody has a reason to make.

    One whose list lacks digests says so to each, for without a word it would be out of the round.
    """
    kinds = tuple(kind for kind in policy.effective_requests if kind in requested)
    if "codistill" in requested and "codistill" not in kinds:
        return policy.model_copy(
            update={"allowed_requests": (*kinds, "codistill"), "allow_codistillation": False}
        )
    return policy.model_copy(update={"allowed_requests": kinds})


def check_accepts(policy: PrivacyPolicy, key: ConsentKey, *, deployed: bool) -> None:
    """Raise :class:`PolicyError` for a client that does not take what comes from outside.

    Args:
        policy: the client's.
        key: that of the policy which says so.
        deployed: whether it is a real one, which has to say that it does.
    """
    accepts: bool | None = getattr(policy, key)
    if not (not deployed if accepts is None else accepts):
        relation, remedy = _ACCEPTED[key]
        raise PolicyError(expected(key, accepts, f"be true for a client that {relation}", remedy))


def check_teacher(policy: PrivacyPolicy, teacher: ModelSpec, *, pretrained: bool) -> None:
    """Raise :class:`PolicyError` for a teacher that the policy's mechanism cannot train.

    Args:
        policy: a client's.
        teacher: its teacher's kind and settings.
        pretrained: whether that is one which exists already.
    """
    mechanism, settings = get_mechanism(policy), teacher.settings
    if not mechanism.trains_teacher:
        return
    if pretrained:
        relation = f"need no training, for teacher {teacher.model!r} was trained before, without it"
        remedy = "name = 'gaussian', on the answers"
        raise PolicyError(expected("mechanism", mechanism.name, relation, remedy))
    for key in {"loss", "balance_classes"} & settings.keys():
        relation = f"be absent beside {mechanism.name!r}, which learns by cross-entropy"
        raise PolicyError(expected(f"teacher.{key}", settings[key], relation, "leaving it out"))


def _merge_mechanisms(client_policy: PrivacyPolicy, mechanism: MechanismSpec) -> MechanismSpec:
    if mechanism.name == client_policy.mechanism.name:
        return get_mechanism(client_policy).merge(mechanism.resolve()).spec
    if mechanism.name == "none":
        return client_policy.mechanism
    if (
        client_policy.mechanism.name != "none"
        or mechanism.name not in client_policy.allowed_mechanisms
    ):
        allowed = (
            client_policy.allowed_mechanisms
            if client_policy.mechanism.name == "none"
            else (client_policy.mechanism.name,)
        )
        raise PolicyError(
            expected(
                "privacy.mechanism",
                mechanism.name,
                f"be one of {', '.join(allowed)}",
                f"allowed_mechanisms = ['{mechanism.name}'] in {POLICY_FILE}",
            )
        )
    return mechanism


def _choose(
    choose: Callable[..., Number | None], first: Number | None, second: Number | None
) -> Number | None:
    """Return the smaller or the larger of two limits, or the one that there is."""
    return choose((v for v in (first, second) if v is not None), default=None)
