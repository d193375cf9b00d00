"""The students of completed jobs: their delivery to clients, and retraining from them.

Start at :mod:`.fetch` for the delivery, and at :mod:`.parent` for retraining.
"""
