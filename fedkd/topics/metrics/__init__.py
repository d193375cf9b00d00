"""Topic model metrics, such as the coherence and diversity of the topics.

Start at :mod:`.evaluation`, which scores topics on a reference corpus.
"""
