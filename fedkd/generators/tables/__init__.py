"""Synthetic table rows: per-class histograms, joined by one Gaussian copula for all classes.

Start at :mod:`.kind`, which computes a client's statistics and fits their sum. :mod:`.generator`
samples the rows.
"""

from fedkd.generators.tables.generator import TableGenerator
from fedkd.generators.tables.kind import TableKind, schema_generator

__all__ = ["TableGenerator", "TableKind", "schema_generator"]
