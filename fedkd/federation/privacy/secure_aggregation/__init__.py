"""Secure aggregation: sum client predictions without revealing any individual contribution."""
