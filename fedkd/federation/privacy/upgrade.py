"""Read the ledger entries that an earlier release wrote.

A ledger is hash-chained and signed, so it is never rewritten. Each entry is verified as it was
written, and upgraded afterward. The accountant still knows the events of removed mechanisms,
because ``spent.json`` and a teacher's records hold them too.
"""

from collections.abc import Mapping
from typing import Any

# Until 0.4.0, a training reply could decline with these fields, which reveal nothing private.
_REFUSAL_FIELDS = ("refused", "refused_key", "refused_code")


def upgrade_entry(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a ledger entry as this release would write it, with the same privacy cost.

    Example:
        >>> upgrade_entry({"metric_names": ["num_samples", "refused"]})
        {'metric_names': ['num_samples']}
    """
    names = [name for name in stored["metric_names"] if name not in _REFUSAL_FIELDS]
    return {**stored, "metric_names": names}
