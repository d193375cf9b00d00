"""The coordinator's confirmation of a size that would let one client outweigh the others."""

from collections.abc import Mapping
from pathlib import Path
from statistics import median

from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import DeployError
from fedkd.federation.protocol.roster import RosterEntry

# Among four sites that are otherwise equal, this ratio gives one of them half of the weight.
MAX_SIZE_RATIO = 3
_CONFIRMED_FILE = "confirmed-sizes.json"

Members = Mapping[str, RosterEntry]


def check_sizes(
    folder: Path, before: Members, after: Members, confirmed: Mapping[str, int]
) -> None:
    """Raise :class:`DeployError` if an admission puts an unconfirmed size far above the others.

    That can be an earlier member's size, which had nothing to be compared with.

    Args:
        folder: The server's directory.
        before: The current members, by name.
        after: The members after the admission.
        confirmed: The sizes that the coordinator confirms with this admission.
    """
    limits = _read_confirmed(folder) | dict(confirmed)
    earlier = _find_outliers(before)
    for name, typical in _find_outliers(after).items():
        size = after[name].num_samples
        # An admission that changes nothing about an outlier must not wait for it, or two of them
        # could never be confirmed one after the other.
        is_unchanged = name in earlier and size <= before[name].num_samples
        if size > limits.get(name, 0) and not is_unchanged:
            raise DeployError(
                f"$value declares a size of {size:,}, but the median of the other clients is "
                f"{typical:,.0f}. It could ruin the student, so nobody was admitted.",
                key="--num-samples",
                value=name,
                code="unconfirmed_size",
                hint=f"Verify the size N of {name}, and first admit its application alone with "
                "`--num-samples N`.",
            )


def confirm_sizes(folder: Path, sizes: Mapping[str, int]) -> None:
    """Remember the sizes that the coordinator has stated, for comparisons with later members."""
    if sizes:
        write_json(folder / _CONFIRMED_FILE, _read_confirmed(folder) | dict(sizes))


def _read_confirmed(folder: Path) -> dict[str, int]:
    return dict(read_json_or_none(folder / _CONFIRMED_FILE) or {})


def _find_outliers(members: Members) -> dict[str, float]:
    """Return the median size of the others, for each member that is far above it."""
    names = sorted(members, key=lambda name: members[name].num_samples)
    sizes = [members[name].num_samples for name in names]
    outliers = {}
    for index in range(len(names) - 1, 0, -1):
        typical = median(sizes[:index] + sizes[index + 1 :])
        if sizes[index] <= MAX_SIZE_RATIO * typical:
            break
        outliers[names[index]] = typical
    return outliers
