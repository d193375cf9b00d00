"""Check that the transfer set is large enough for multi-round co-distillation."""

from __future__ import annotations

from fedkd.errors import DataError
from fedkd.federation.rounds import RoundsConfig


def check_samples_per_round(rounds: RoundsConfig, num_transfer: int) -> None:
    """Raise :class:`DataError` if the transfer set is too small to give each round new samples."""
    if rounds.samples_per_round is None:
        return
    if rounds.count * rounds.num_queries(num_transfer) > num_transfer:
        limit = num_transfer // rounds.count
        raise DataError(
            f"$key is $value, but {rounds.count} rounds share {num_transfer} transfer samples.",
            key="rounds.samples_per_round",
            value=rounds.samples_per_round,
            hint=f"Set it to at most {limit}." if limit else "Use fewer rounds.",
        )
