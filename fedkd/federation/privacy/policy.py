"""Read, merge and enforce ``policy.toml``, with which each client limits what it releases."""

import json
import tomllib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import tomli_w

from fedkd._utils.file_access import is_file
from fedkd._utils.files import write_text
from fedkd._utils.nesting import parse_toml
from fedkd._utils.plugins import loaded_plugins
from fedkd._utils.toml_files import validate_file
from fedkd.config import client_key_path
from fedkd.errors import PolicyError
from fedkd.federation.privacy.accountant import calibrate_noise
from fedkd.federation.privacy.allow_list import (
    NOISY_STATISTICS,
    NOT_ALLOWED,
    blame_setting,
    intersect,
    not_allowed_error,
)
from fedkd.federation.privacy.config import (
    NO_MECHANISM,
    ClientPolicy,
    MechanismSpec,
    PrivacyConfig,
    PrivacyPolicy,
    get_mechanism,
    sends_only_statistics,
)
from fedkd.federation.privacy.mechanisms import MECHANISMS
from fedkd.federation.privacy.mechanisms.base import PrivacyUnit, require_epsilon
from fedkd.federation.releases import ENCODER_STATISTICS, WORDS
from fedkd.federation.releases.steps import StatisticSums
from fedkd.models import is_pretrained, is_trainable
from fedkd.models.spec import ModelSpec

POLICY_FILE = "policy.toml"
_STRICTER_LIMIT: Mapping[str, Callable[..., Any]] = {
    **dict.fromkeys(("epsilon", "delta"), min),
    **dict.fromkeys(("max_queries", "max_bytes", "max_dropout", "max_unmasked_epsilon"), min),
    **dict.fromkeys(("min_train_samples", "min_clients", "max_colluding"), max),
    "min_document_frequency": max,
}


def read_policy(folder: Path) -> PrivacyPolicy | None:
    """Read a client's policy, or return None if absent. An invalid file raises ``PolicyError``."""
    file = folder / POLICY_FILE
    if not is_file(file):
        return None
    try:
        definitions = (*MECHANISMS.builtin_paths, *loaded_plugins())
        return _parse_file(file.read_text(encoding="utf-8"), definitions)
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise PolicyError(
            f"{POLICY_FILE} is not valid TOML: {error}.", code="invalid_toml"
        ) from error


@lru_cache(maxsize=256)
def _parse_file(text: str, _definitions: tuple[str, ...]) -> PrivacyPolicy:
    """Parse a policy again only if its text changes, or what defines the names in it."""
    return parse_policy(parse_toml(text), text)


def read_client_policy(folder: Path) -> ClientPolicy:
    """Read a deployed client's own policy, including its conditions for approving jobs."""
    return ClientPolicy(**(read_policy(folder) or PrivacyPolicy()).model_dump(exclude_unset=True))


def parse_policy(values: dict[str, Any], text: str = "") -> PrivacyPolicy:
    """Validate policy values, raising :class:`PolicyError` with the offending key and line."""
    client_keys = ClientPolicy.model_fields.keys() - PrivacyPolicy.model_fields.keys()
    kind = ClientPolicy if client_keys & values.keys() else PrivacyPolicy
    return validate_file(kind, values, POLICY_FILE, text, error_type=PolicyError)


@contextmanager
def scenario_error_paths(privacy: PrivacyConfig, index: int, name: str) -> Iterator[None]:
    """Make a client's policy errors name the matching setting in the scenario's ``[privacy]``."""
    try:
        yield
    except PolicyError as error:
        for leaf in error.flatten():
            key, dot, entry = (leaf.key or "").removeprefix("privacy.").partition(".")
            is_setting = key in PrivacyPolicy.model_fields and (key == "allow" or not entry)
            if leaf.file is None and is_setting:
                keys = (key, "mechanism")
                path = client_key_path("privacy", privacy, privacy.override, keys, (index, name))
                leaf.key = path + dot + entry
                if leaf.code == NOT_ALLOWED:
                    blame_setting(leaf, path)
        error.key = error.flatten()[0].key
        raise


def calibrate_policy(
    policy: PrivacyPolicy, num_samples: int, num_classes: int, num_seeds: int = 1
) -> PrivacyPolicy:
    """Return the policy with noise calibrated so that ``num_samples`` predictions spend epsilon.

    DP-SGD is calibrated when training starts, unless statistics need its noise level earlier.

    Args:
        policy: A client's policy.
        num_samples: The number of predictions or statistics in all seeds.
        num_classes: Number of classes.
        num_seeds: The number of seeds that share the budget.
    """
    mechanism = get_mechanism(policy)
    shared = policy.shared_mechanism
    if mechanism.is_calibrated or not (mechanism.spends_per_release or shared):
        return policy
    epsilon = require_epsilon(policy.epsilon, mechanism.name)
    event = partial(mechanism.planned_event, num_samples, num_classes)
    if shared:
        event = partial(shared.total_event, num_samples, num_seeds)
    mechanism = mechanism.with_noise(calibrate_noise(event, epsilon, policy.delta))
    return policy.model_copy(update={"mechanism": MechanismSpec.from_mechanism(mechanism)})


def write_policy(folder: Path, policy: PrivacyPolicy) -> None:
    """Write ``policy.toml`` to a client's directory."""
    values = json.loads(policy.model_dump_json(exclude_unset=True, exclude_none=True))
    header = "# Privacy policy: limits on what this client releases. The server cannot change it.\n"
    write_text(folder / POLICY_FILE, header + tomli_w.dumps(values))


def merge_policies(
    client_policy: PrivacyPolicy, scenario_policy: PrivacyPolicy, *, has_teachers: bool = True
) -> PrivacyPolicy:
    """Merge a client's policy with a scenario's, keeping the stricter value of each setting.

    A budget without a mechanism selects DP-SGD if the job ``has_teachers``, and else noisy sums.
    Raises :class:`PolicyError` if their privacy units or mechanisms are incompatible.
    """
    unit = _merge_units(client_policy, scenario_policy)
    requested = scenario_policy.mechanism or NO_MECHANISM
    if client_policy.needs_selection and requested.name == "none":
        if sends_only_statistics(scenario_policy) or not has_teachers:
            requested = MechanismSpec(name="gaussian")
        elif unit != "client":
            requested = MechanismSpec(name="dp-sgd")  # The job expects a teacher's predictions.
    mechanism = _merge_mechanisms(client_policy, requested)
    values: dict[str, Any] = {
        "allow": intersect(client_policy.allow, scenario_policy.allow),
        "unit": unit,
        "mechanism": mechanism,
        "statistics": scenario_policy.statistics or None,
        "allowed_mechanisms": client_policy.allowed_mechanisms,
    }
    for key, stricter in _STRICTER_LIMIT.items():
        limits = getattr(client_policy, key), getattr(scenario_policy, key)
        values[key] = stricter((limit for limit in limits if limit is not None), default=None)
    merged = parse_policy({key: value for key, value in values.items() if value is not None})
    _check_accepted_statistics(client_policy, merged)
    if merged.shared_mechanism and get_mechanism(client_policy).name == "none":
        _merge_mechanisms(client_policy, MechanismSpec(name="gaussian"))  # It must be allowed too.
    return merged


def resolve_unit(
    policy: PrivacyPolicy, own_unit: PrivacyUnit | None, *, has_groups: bool
) -> PrivacyPolicy:
    """Protect people instead of records if the client knows who they are.

    Args:
        policy: The client's policy for a run or job.
        own_unit: The unit that the data's owner chose. Only the owner can settle for "record".
        has_groups: Whether the client's data has a group column.

    Raises:
        PolicyError: If the mechanism has no person-level form.
    """
    if policy.protected_unit != "record" or own_unit == "record" or not has_groups:
        return policy
    if not get_mechanism(policy).protects_people:
        raise PolicyError(
            "The data has a group column, but $key $value protects only single records.",
            key="mechanism",
            value=get_mechanism(policy).name,
            hint="Use a built-in mechanism, or accept record-level DP with `unit = 'record'`.",
        )
    return policy.model_copy(update={"unit": "person"})


def check_policy(policy: PrivacyPolicy, num_samples: int | None) -> None:
    """Check that a policy can be satisfied with ``num_samples`` private samples, if known."""
    if num_samples is not None and num_samples < policy.min_train_samples:
        raise PolicyError(
            "The client has fewer private samples than $key ($value).",
            key="min_train_samples",
            value=policy.min_train_samples,
            hint="Add training data or lower the limit.",
        )
    mechanism = get_mechanism(policy)
    if num_samples is not None and num_samples < mechanism.min_train_samples:
        raise PolicyError(
            f"{mechanism.name!r} needs at least {mechanism.min_train_samples} private samples.",
            code="too_few_samples",
            hint="Lower `mechanism.num_teachers` or add training data.",
        )
    if policy.epsilon is not None and mechanism.unit is None:
        raise PolicyError(
            "`epsilon` is set, but $key is $value, which is not differentially private.",
            key="mechanism",
            value=mechanism.name,
            hint="Set `epsilon` and `unit` in the scenario. Topic models do not support DP.",
        )
    if mechanism.unit is not None and policy.delta * (num_samples or 1) >= 1:
        raise PolicyError(
            "$key is $value, but it must be below 1 / (number of private samples).",
            key="delta",
            value=policy.delta,
        )


def _merge_units(
    client_policy: PrivacyPolicy, scenario_policy: PrivacyPolicy
) -> PrivacyUnit | None:
    """Return the stricter of the units that two policies set, or None if neither sets one.

    Client-level DP is neither stricter nor weaker than the others, since one record can turn a
    normalized sum around. So it conflicts even with a unit that is only a mechanism's default.
    """
    required = client_policy.protected_unit or client_policy.unit
    requested = scenario_policy.protected_unit or scenario_policy.unit
    units = {required, requested} - {None}
    if len(units) > 1 and "client" in units:
        raise PolicyError(
            f"$key is $value, but the client's policy requires {required!r}.",
            key="privacy.unit",
            value=requested,
        )
    return "person" if "person" in units else client_policy.unit or scenario_policy.unit


def check_accepts(policy: PrivacyPolicy, *entries: str, deployed: bool) -> None:
    """Raise :class:`PolicyError` unless the policy's ``allow`` list covers all these entries."""
    if missing := [entry for entry in entries if not policy.allows(entry, deployed=deployed)]:
        raise not_allowed_error(missing)


def check_dp_consent(own: ClientPolicy, policy: PrivacyPolicy) -> None:
    """Raise :class:`PolicyError` unless a deployed client has DP, or consents to go without it.

    Only the operator's own budget counts as DP: a job's ε can be arbitrarily large, and nothing
    would limit the sum over jobs.

    Args:
        own: The operator's ``policy.toml``.
        policy: The policy under which a job would be served.
    """
    has_dp = own.epsilon is not None and get_mechanism(policy).unit is not None
    if not (has_dp or own.allow_without_dp):
        raise PolicyError(
            "This client has no differential privacy budget for the job, and $key is off.",
            key="allow_without_dp",
            value=False,
            hint=f"Set `epsilon` in {POLICY_FILE}. To accept that the coordinator may learn "
            "whether a record is in the data, set `allow_without_dp = true` instead.",
        )


def check_teacher(policy: PrivacyPolicy, teacher: ModelSpec) -> None:
    """Raise :class:`PolicyError` if the policy's mechanism must train the teacher but cannot."""
    mechanism = get_mechanism(policy)
    is_supported = is_trainable(teacher.model) or (
        mechanism.fits_estimators and not is_pretrained(teacher.model)
    )
    if mechanism.trains_teacher and not is_supported:
        raise PolicyError(
            f"$key is $value, which cannot train a {teacher.model!r} teacher.",
            key="mechanism",
            value=mechanism.name,
            hint="Use a teacher that fedkd trains. Only 'pate' trains scikit-learn estimators.",
        )
    if mechanism.trains_teacher and teacher.settings.get("loss") == "transport":
        raise PolicyError(
            "$key is $value, which trains teachers with cross-entropy only.",
            key="mechanism",
            value=mechanism.name,
            hint="Remove `teacher.loss`.",
        )


def check_statistics(policy: PrivacyPolicy, *, deployed: bool) -> None:
    """Raise :class:`PolicyError` unless the policy protects its statistics or allows exact ones."""
    mechanism = get_mechanism(policy.for_statistics())
    for name, statistic in policy.released_statistics.items():
        if mechanism.protection not in statistic.protected_by & StatisticSums.protected_by:
            raise PolicyError(
                f"$key is $value, which the statistic {name!r} does not allow.",
                key="privacy.mechanism",
                value=mechanism.name,
                hint="Use 'gaussian', or remove it from `privacy.statistics`.",
            )
        entry = NOISY_STATISTICS if mechanism.unit else "exact_statistics"
        check_accepts(policy, entry, deployed=deployed)


def accept_policy(
    own: PrivacyPolicy,
    requested: PrivacyPolicy,
    job: PrivacyConfig,
    *,
    deployed: bool,
    has_teachers: bool = True,
) -> PrivacyPolicy:
    """Return a client's policy for a job, without a generator's statistic that it declines.

    Such a client still predicts the transfer set that the others' statistics give. That is
    impossible if the job has no predictions, or if all its secure sums need the same clients.

    Args:
        own: The policy of the client's operator. Simulated clients have none, and ignore it.
        requested: The job's policy for this client.
        job: The job's ``[privacy]`` table.
        deployed: Whether the client is deployed, and thus has to opt in to exact statistics.
        has_teachers: Whether the job asks for the predictions of independent teachers.

    Raises:
        PolicyError: If the policies are incompatible, or forbid a statistic that the job needs.
    """

    def accept(policy: PrivacyPolicy) -> PrivacyPolicy:
        merged = merge_policies(own, policy, has_teachers=has_teachers) if deployed else policy
        check_statistics(merged, deployed=deployed)
        return merged

    try:
        return accept(requested)
    except PolicyError as error:
        name = requested.generator_statistic
        if not name or job.secure_aggregation or sends_only_statistics(job):
            adds_dp = deployed and own.needs_selection and get_mechanism(requested).name == "none"
            if adds_dp and error.key == "privacy.mechanism":  # Neither side has set a mechanism.
                raise PolicyError(
                    "The job has no $key, and this client cannot add DP to it on its own.",
                    key="privacy.epsilon",
                    hint="Ask the coordinator for a job that sets it.",
                ) from error
            raise
    declined = (name, WORDS, ENCODER_STATISTICS)
    others = tuple(spec for spec in requested.statistics or () if spec.name not in declined)
    return accept(requested.model_copy(update={"statistics": others}))


def _check_accepted_statistics(client_policy: PrivacyPolicy, merged: PrivacyPolicy) -> None:
    """If a client's policy lists statistics, even none, refuse all others and other settings."""
    if client_policy.statistics is None:
        return
    accepted = [spec.resolve() for spec in client_policy.statistics]
    for name, statistic in merged.released_statistics.items():
        if statistic not in accepted:
            raise PolicyError(
                "$key includes $value, which the client's policy lacks or configures differently.",
                key="privacy.statistics",
                value=name,
                hint=f"To allow it, edit `statistics` in {POLICY_FILE}.",
            )


def _merge_mechanisms(client_policy: PrivacyPolicy, mechanism: MechanismSpec) -> MechanismSpec:
    required = get_mechanism(client_policy).name
    if mechanism.name == required:
        merged = get_mechanism(client_policy).merge(mechanism.resolve())
        return MechanismSpec.from_mechanism(merged)
    if mechanism.name == "none":
        return client_policy.mechanism or NO_MECHANISM
    allowed = client_policy.allowed_mechanisms if required == "none" else (required,)
    if mechanism.name not in allowed:
        raise PolicyError(
            f"$key is $value, but the client's policy only allows: {', '.join(allowed) or 'none'}.",
            key="privacy.mechanism",
            value=mechanism.name,
            hint=f"To allow it, edit `mechanism` or `allowed_mechanisms` in {POLICY_FILE}.",
        )
    return mechanism


def check_topic_policy(policy: PrivacyPolicy) -> None:
    """Raise :class:`PolicyError` if a privacy mechanism is set, as topic models support none."""
    if get_mechanism(policy).name != "none":
        raise PolicyError(
            "$key is $value, but topic models do not support privacy mechanisms.",
            key="mechanism",
            value=get_mechanism(policy).name,
            hint="Remove it.",
        )
    if policy.statistics:
        message = "Topic models do not support $key."
        raise PolicyError(message, key="statistics", hint="Remove it.")
