"""Simulation engines that run clients in this process or on Ray.

Start at :mod:`.inline`, which turns each message to a client into a task. :mod:`.ray` runs such
tasks in parallel.
"""
