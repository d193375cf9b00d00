"""Train and save the students of a run.

Start at ``student_trainer``. It runs the in-memory stages of :mod:`fedkd.pipeline` for each method,
and adds the cache and the run directory. ``topic_scores`` scores topic models.
"""
