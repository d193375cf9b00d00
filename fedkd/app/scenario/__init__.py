"""Configuration classes for scenario files, and their loading and validation.

A *scenario* holds a run's settings as the user wrote them. Start at :mod:`.config` for its classes,
and at :mod:`.load` for reading TOML. :mod:`.resolve_plan` fills in what the user left open, and
:mod:`.compatibility` refuses settings that conflict.
"""
