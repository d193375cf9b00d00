"""The classes that a client accepted, by pinning them in ``client.toml`` or by approving a job.

A generator has one distribution per class, so each invented class lets a coordinator aim the
queries at another record.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.data.bins import bin_names
from fedkd.data.samples import Samples, format_truncated
from fedkd.errors import PolicyError
from fedkd.federation.client_settings import ClientSettings
from fedkd.federation.protocol.job import PublicData

ACCEPTED_FILE = "accepted-classes.json"


def check_pinned_classes(public: PublicData, settings: ClientSettings) -> None:
    """Raise :class:`PolicyError` if a job gives a client more classes than it declares."""
    if settings.data.bins and settings.data.path:
        return  # Bins must equal the job's, which is checked before the file is read.
    declared = _declared(settings)
    extra = [name for name in public.class_names if name not in declared]
    if declared and extra:
        raise PolicyError(
            f"The job has classes that $key in client.toml lacks: {format_truncated(extra)}.",
            key="data.class_names",
            value=len(extra),
            code="undeclared_classes",
            hint="If the federation agreed on them, append them to that list, even if this client "
            "has no sample of them. Otherwise, reject the job.",
        )


def unknown_classes(
    public: PublicData, settings: ClientSettings, private: Samples, state: Path
) -> list[str]:
    """Return the job's classes that the client has not declared, approved before or in its data.

    Args:
        public: The job's public data.
        settings: The client's ``client.toml``.
        private: Its training set, which only counts if it declares no classes, and thus has no DP.
        state: Its state directory.
    """
    if not settings.data.path:
        return []
    known = _declared(settings) or {public.class_names[i] for i in set(private.label.tolist())}
    known |= set(read_json_or_none(state / ACCEPTED_FILE) or ())
    return [name for name in public.class_names if name not in known]


def check_routine_classes(unknown: Collection[str]) -> None:
    """Raise :class:`PolicyError` if there are :func:`unknown_classes`, without naming them."""
    if unknown:
        raise PolicyError(
            "The job has classes that are new to this client, which need explicit approval once.",
            key="data.class_names",
            code="new_classes",
            hint="Approve the job, or declare all of the federation's classes in client.toml.",
        )


def accept_classes(names: Sequence[str], state: Path) -> None:
    """Record the :func:`unknown_classes` of an approved job. Hold the client's lock."""
    if names:
        file = state / ACCEPTED_FILE
        write_json(file, sorted({*(read_json_or_none(file) or ()), *names}))


def _declared(settings: ClientSettings) -> set[str]:
    return set(bin_names(settings.data.bins or ()) or settings.data.class_names or ())
