"""Describe what a scenario would do, as ``fedkd check`` prints it.

Nothing here trains a model. Start at ``classifier_check`` or ``topic_check``.
"""
