"""Empirical privacy auditing of completed runs."""
