"""The charts of the HTML reports.

Start at :mod:`.html` for the charts that templates draw, or at :mod:`.svg` for matplotlib figures.
"""
