"""Ledger entries for made-up releases."""

import numpy as np

from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.ledger import release_entry
from fedkd.federation.protocol.release import PrivacyCost, Release


def entry(
    index: int, client: str = "a", event: PrivacyEvent | None = None, total: float | None = None
):
    probs = np.full((4, 2), 0.5, np.float32) + np.float32(index) / 1000
    rows = (4 * index, 4 * index + 4)
    cost = PrivacyCost(
        "gaussian" if event else "none",
        {},
        "client" if event else None,
        1e-5,
        event.to_dict() if event else None,
        total,
    )
    release = Release("probabilities", {"probs": probs}, "t", "l", rows, privacy_cost=cost)
    return release_entry(client, f"predict/{index}", release, 100 + index)
