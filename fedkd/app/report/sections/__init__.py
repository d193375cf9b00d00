"""Sections of the HTML report, one per module.

Start at :mod:`.scores`, the table of all models' metrics. The markup is in
``fedkd/app/report/templates/sections/``.
"""
