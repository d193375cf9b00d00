"""Internal utilities: atomic file I/O, seeds, progress bars and JIT compilation."""
