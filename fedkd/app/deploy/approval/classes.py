"""The classes that a client accepted, by declaring them in ``client.toml`` or by approving a job.

A generator has one distribution per class, so each invented class lets a coordinator aim the
queries at another record. Only the operator can therefore accept one. That changes neither the
client's data nor how its labels are read.
"""

from collections.abc import Collection, Sequence
from pathlib import Path

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.cache.keys import digest
from fedkd.data.bins import bin_names
from fedkd.data.samples import Samples
from fedkd.errors import PolicyError
from fedkd.federation.client_settings import ClientSettings


def undeclared_classes(names: Sequence[str], settings: ClientSettings) -> list[str]:
    """Return those of a job's classes that the client's own list lacks, if it has such a list."""
    declared = _declared(settings)
    return [name for name in names if name not in declared] if declared else []


def unknown_classes(
    names: Sequence[str], settings: ClientSettings, private: Samples, state: Path
) -> list[str]:
    """Return the job's classes that the client has not declared, approved before or in its data.

    Args:
        names: The job's classes.
        settings: The client's ``client.toml``.
        private: Its training set, which only counts if it declares no classes, and thus has no DP.
        state: Its state directory.
    """
    if not (private or _declared(settings)):
        return []
    known = _declared(settings) or {names[index] for index in set(private.label.tolist())}
    known |= set(read_json_or_none(_accepted_file(settings, state)) or ())
    return [name for name in names if name not in known]


def check_routine_classes(unknown: Collection[str]) -> None:
    """Raise :class:`PolicyError` if there are :func:`unknown_classes`, without naming them."""
    if unknown:
        raise PolicyError(
            "The job has classes that are new to this client, which need explicit approval once.",
            key="data.class_names",
            code="new_classes",
            hint="Run `fedkd deploy review DIR JOB`, and then `approve`.",
        )


def accept_classes(names: Sequence[str], settings: ClientSettings, state: Path) -> None:
    """Record the :func:`unknown_classes` of an approved job. Hold the client's lock."""
    if names:
        file = _accepted_file(settings, state)
        write_json(file, sorted({*(read_json_or_none(file) or ()), *names}))


def _accepted_file(settings: ClientSettings, state: Path) -> Path:
    """An acceptance extends one declared list, so an operator withdraws it by editing that list."""
    declared = sorted(_declared(settings))
    return state / f"accepted-classes{f'-{digest(declared)[:16]}' if declared else ''}.json"


def _declared(settings: ClientSettings) -> set[str]:
    return set(bin_names(settings.data.bins or ()) or settings.data.class_names or ())
