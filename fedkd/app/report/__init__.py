"""HTML reports, terminal tables and exports of run results.

Start at :mod:`.summary`, which aggregates the stored results of a run's seeds. :mod:`.page` renders
that summary as HTML, and :mod:`.run_summary` for the terminal.
"""
