"""Columns and data frames, stored without a Python object per cell.

Start at ``cells``, which defines the column types. ``dataframes`` converts pandas, polars and Arrow
tables, and ``alignment`` matches labeled arguments by name.
"""
