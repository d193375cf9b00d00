"""Commands of ``fedkd``, one a file: a function whose annotations typer reads.

:mod:`fedkd.cli.app` imports every file at each start, so heavy modules are imported inside functions.
"""
