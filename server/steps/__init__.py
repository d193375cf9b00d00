"""Collect and store each kind of release that a step can have.

``server/runtime.py`` chooses among them. Start at ``additive``, for sums and predictions, or at
``teacher_requests``, for the steps on the clients' teachers.
"""
