"""Tables for terminal output.

Start at :mod:`.table`, which fits a table to the terminal. :mod:`.dry_run` and :mod:`.ledger` are
the output of ``fedkd check`` and ``fedkd ledger``.
"""
