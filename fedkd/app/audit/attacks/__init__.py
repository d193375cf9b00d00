"""Inference attacks by an honest-but-curious server, as pure functions of arrays."""
