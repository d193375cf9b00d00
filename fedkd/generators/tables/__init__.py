"""Synthetic table rows: per-class histograms, joined by one Gaussian copula for all classes.

Start at :mod:`.kind`, which computes a client's statistics and fits their sum. :mod:`.generator`
samples the rows.
"""

from fedkd.generators.tables.from_schema import schema_generator
from fedkd.generators.tables.generator import TableGenerator
from fedkd.generators.tables.kind import TableKind

__all__ = ["TableGenerator", "TableKind", "schema_generator"]
