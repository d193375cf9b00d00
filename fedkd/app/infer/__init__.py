"""The settings that a user's data call for.

Start at ``settings``, which turns a profile into a dict for both ``fedkd init`` and ``fedkd.fit``.
"""
