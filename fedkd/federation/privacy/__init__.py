"""Differential privacy mechanisms, accounting and secure aggregation."""
