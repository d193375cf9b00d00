"""Checks of the labels, order and quality of the data.

Start at :mod:`.quality_checks`.
"""
