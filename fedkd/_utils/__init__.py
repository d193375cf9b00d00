"""Internal utilities: atomic file I/O, seeds, progress bars and JIT compilation.

There is no single entry point. Most code needs :mod:`.files` for writes that survive a crash,
:mod:`.seeds` for randomness that does not depend on execution order, or :mod:`.registry` to find a
class by its name in a scenario.
"""
