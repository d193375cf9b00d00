"""The Python functions that run whole federations, which ``fedkd`` exports.

Start at ``entry``, which has ``fit``, ``run`` and ``sweep``.
"""
