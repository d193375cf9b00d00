"""Check an outgoing reply against its declaration, before anything is sent or charged.

A *declaration* (:mod:`fedkd.federation.releases`) lists the arrays or fields of one kind of reply,
and the privacy mechanisms that can protect them. The gate refuses whatever is not declared, so that
a bug or a plugin cannot send extra data by accident.

These checks cover names, dtypes and shapes, and leave the values to the server. A refusal that
depended on the values would reveal something about the private data without noise or a ledger
entry.
"""

from collections.abc import Mapping

from flwr.app import RecordDict

from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.mechanisms import Mechanism
from fedkd.federation.protocol.messages import DESCRIPTION, METRICS, get_metric_names
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.base import ArrayRelease, ArraySpec, Declaration, Protections
from fedkd.federation.releases.predictions import Masked
from fedkd.federation.releases.steps import StatisticSums, Sums
from fedkd.federation.requests import RequestSpec
from fedkd.federation.schedule import Schedule


def check_scalars(kind: str, spec: RequestSpec, content: RecordDict, policy: PrivacyPolicy) -> None:
    """Refuse a reply of scalars with a field that is undeclared or that DP does not cover."""
    declared = spec.scalar_reply
    mechanism = get_mechanism(policy)
    if declared is None or content.array_records or set(content) - {METRICS, DESCRIPTION}:
        raise _undeclared(kind, "records")
    _check_protection(kind, declared.protected_by, mechanism)
    try:
        declared.check_fields(get_metric_names(content), mechanism.protection)
    except ReleaseError as error:
        raise _undeclared(kind, error.key) from error


def check_release_kind(spec: RequestSpec, release: Release, declared: type[Declaration]) -> None:
    """Refuse a release that is not a declared reply to this kind of request."""
    if not issubclass(declared, spec.releases):
        raise _undeclared(release.kind, "kind")


def check_arrays(
    release: Release, declared: type[Declaration], policy: PrivacyPolicy, num_classes: int
) -> Mapping[str, ArraySpec]:
    """Refuse arrays that are undeclared, or that the policy's mechanism does not cover.

    Args:
        release: The outgoing release.
        declared: The declaration of its kind.
        policy: The client's policy.
        num_classes: The number of classes.

    Returns:
        The declared arrays that still have to pass through the mechanism.
    """
    mechanism = get_mechanism(policy)
    _check_protection(release.kind, declared.protected_by, mechanism)
    if declared.additive:
        # Noise cannot be added under a mask, so the handler must have applied the mechanism.
        if release.applied_mechanism != mechanism.name:
            raise _unprotected(release.kind, mechanism)
        dtypes = ("int64", "float32") if declared is Sums else ("int64",)  # DP needs integers.
        if "masked" in release.arrays or issubclass(declared, ArrayRelease):
            check_layout(Masked(release.kind), release)
        elif not release.arrays or any(a.dtype not in dtypes for a in release.arrays.values()):
            raise _undeclared(release.kind, "arrays")
        return {}
    sized = ARRAY_RELEASES[release.kind](num_classes=num_classes)
    check_layout(sized, release)
    layout = sized.layout(release.arrays)
    for name, spec in layout.items():
        _check_protection(name, spec.protected_by, mechanism)
        if mechanism.perturbs_predictions and not spec.is_distribution:
            raise _unprotected(name, mechanism)
    return layout


def check_layout(declared: ArrayRelease, release: Release) -> None:
    """Refuse undeclared names, dtypes or shapes, without disclosing the actual ones."""
    try:
        declared.check_layout(release)
    except ReleaseError as error:
        raise _undeclared(release.kind, error.key) from error


def find_declaration(kind: str, schedule: Schedule) -> type[Declaration]:
    """Return the declaration of a kind of release, or raise ``ReleaseError`` if it has none."""
    if kind in ARRAY_RELEASES:
        return ARRAY_RELEASES[kind]
    step = schedule.on_samples.kinds.get(kind)
    if not (step and step.release):
        raise _undeclared(kind, "kind")
    release = step.release
    return type(release.statistic if isinstance(release, StatisticSums) else release)


def _check_protection(subject: str, allowed: Protections, mechanism: Mechanism) -> None:
    has_empty_claim = mechanism.unit is not None and mechanism.protection is None
    if has_empty_claim or mechanism.protection not in allowed:
        raise _unprotected(subject, mechanism)


def _undeclared(kind: str, key: str | None) -> ReleaseError:
    message = "The client withheld a $value reply, whose $key did not match the declaration."
    return ReleaseError(message, key=key, value=kind, code="undeclared")


def _unprotected(subject: str, mechanism: Mechanism) -> PolicyError:
    message = f"$key is $value, which does not protect {subject!r}."
    return PolicyError(message, key="mechanism", value=mechanism.name, code="unprotected")
