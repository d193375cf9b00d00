"""Synthetic table rows: per-class histograms, joined by one Gaussian copula for all classes."""

from fedkd.generators.tables.generator import ColumnSummary, TableGenerator
from fedkd.generators.tables.kind import TableKind, schema_generator

__all__ = ["ColumnSummary", "TableGenerator", "TableKind", "schema_generator"]
