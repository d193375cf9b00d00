"""Python objects, such as arrays, DataFrames and Datasets, become sites of Arrow tables.

Start at :mod:`.sites`.
"""
