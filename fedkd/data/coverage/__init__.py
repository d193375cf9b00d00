"""Rules that find data that a model cannot see or has never seen, and sites that differ.

One example is a column that two sites record in different units. Start at :mod:`.table_rules` or
:mod:`.images`. :mod:`fedkd.models.coverage` applies these rules, as the *coverage check*.
"""
