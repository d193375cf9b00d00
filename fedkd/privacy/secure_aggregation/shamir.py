"""Threshold secret sharing (Shamir, 1979), using Flower's implementation over GF(2^128).

>>> shares = split_secret(b"sixteen bytes ok", threshold=2, holders=["u", "v", "w"])
>>> reconstruct_secret({"u": shares["u"], "w": shares["w"]}, threshold=2, owner="x")
b'sixteen bytes ok'
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fedkd._flower.shamir import combine_shares, create_shares
from fedkd.errors import QuorumError, ReleaseError


def split_secret(secret: bytes, threshold: int, holders: Sequence[str]) -> dict[str, bytes]:
    """Split a secret into one share per holder. Fewer than ``threshold`` shares reveal nothing."""
    if not 2 <= threshold <= len(holders):
        raise ReleaseError(
            f"The secret sharing $key must be between 2 and {len(holders)}, but it is $value.",
            key="threshold",
            value=threshold,
        )
    return dict(zip(holders, create_shares(secret, threshold, len(holders)), strict=True))


def reconstruct_secret(shares: Mapping[str, bytes], threshold: int, owner: str) -> bytes:
    """Reconstruct the secret of client ``owner`` from at least ``threshold`` shares.

    Verify the result against the owner's commitment: a well-formed forged share goes undetected.

    Raises:
        QuorumError: If there are too few shares.
        ReleaseError: If the shares are malformed or inconsistent.
    """
    if len(shares) < threshold:
        raise QuorumError(
            f"Unmasking client {owner} needs {threshold} secret shares, but only $value arrived.",
            code="too_few_shares",
            value=len(shares),
            hint="Restart the unresponsive clients or start a new run.",
        )
    parts = [shares[holder] for holder in sorted(shares)][:threshold]
    try:
        if len({len(share) for share in parts}) != 1:
            raise ValueError
        return combine_shares(parts)
    except (ValueError, IndexError) as error:
        raise ReleaseError(
            "The secret shares of client $value are inconsistent.", code="forged_share", value=owner
        ) from error
