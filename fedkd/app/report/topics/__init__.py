"""HTML reports and summary tables for topic modeling runs.

Start at :mod:`.topic_summary`, whose numbers :mod:`.topic_page` renders.
"""
