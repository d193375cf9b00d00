"""Shamir secret sharing from Flower's SecAgg+ implementation."""

from flwr.common.secure_aggregation.crypto.shamir import combine_shares, create_shares

__all__ = ["combine_shares", "create_shares"]
