"""In-memory distillation with :func:`fedkd.distill`, without scenarios or run directories.

Start at :mod:`.api`. It converts the user's teachers and data, and then runs the same
:mod:`fedkd.pipeline` as a federation does.
"""
