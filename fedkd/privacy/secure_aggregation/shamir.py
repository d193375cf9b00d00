"""Secrets cut into shares, of which any ``threshold`` give the secret back (Shamir 1979).

The arithmetic is that of Flower's SecAgg+, in GF(2^128).

>>> shares = split_secret(b"sixteen bytes ok", threshold=2, holders=["u", "v", "w"])
>>> reconstruct_secret({"u": shares["u"], "w": shares["w"]}, threshold=2, owner="x")
b'sixteen bytes ok'
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fedkd._flower.shamir import combine_shares, create_shares
from fedkd.errors import QuorumError, ReleaseError, expected, rejected


def split_secret(secret: bytes, threshold: int, holders: Sequence[str]) -> dict[str, bytes]:
    """Return a share for each holder; fewer than ``threshold`` of them tell nothing."""
    if not 2 <= threshold <= len(holders):
        raise ReleaseError(
            expected("threshold", threshold, f"lie in 2..{len(holders)}", "more clients")
        )
    return dict(zip(holders, create_shares(secret, threshold, len(holders)), strict=True))


def reconstruct_secret(shares: Mapping[str, bytes], threshold: int, owner: str) -> bytes:
    """Return the secret of ``owner`` from the shares of at least ``threshold`` holders.

    Compare it with what its owner announced: a forged share of the right form gives a wrong one.

    Raises:
        QuorumError: there are fewer shares than that.
        ReleaseError: they do not fit together.
    """
    if len(shares) < threshold:
        raise QuorumError(
            expected(
                f"shares of the mask of {owner}",
                len(shares),
                f"be at least {threshold}",
                "starting the clients that fell silent, or a new run",
            )
        )
    parts = [shares[holder] for holder in sorted(shares)][:threshold]
    try:
        if len({len(share) for share in parts}) != 1:
            raise ValueError
        return combine_shares(parts)
    except (ValueError, IndexError) as error:
        raise rejected(f"shares of the mask of {owner}", "forged", "fit together") from error
