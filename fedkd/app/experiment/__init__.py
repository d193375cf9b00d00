"""Prepare, run, resume and inspect simulated experiments."""
