"""The Python functions that run whole federations, which ``fedkd`` exports.

Start at ``fit``, which takes the sites' data. ``scenarios`` has ``run`` and ``plan``, which take a
scenario, and ``sweep`` runs a grid of them.
"""
