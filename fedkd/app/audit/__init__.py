"""Empirical privacy auditing of completed runs.

An audit attacks what the clients sent, as the server could, to measure how much it reveals. Start
at :mod:`.run`. :mod:`.attacks` lists the attacks and computes their scores.
"""
