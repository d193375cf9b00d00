"""The ``fedkd`` command-line interface. Heavy modules are imported lazily for a fast start.

Start at :mod:`.app`, which has the entry point and the core commands.
"""
