"""The user's own models, classes and functions become settings.

Start at :mod:`.python_inputs`.
"""
