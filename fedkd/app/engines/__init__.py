"""Simulation engines that run clients on this machine or on Ray.

Start at :mod:`.inline`, which turns each message to a client into a task. :mod:`.local` and
:mod:`.ray` run such tasks in parallel, the former in the processes of :mod:`.workers`.
"""
