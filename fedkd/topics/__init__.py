"""Topic models, and the mathematics of distilling several of them into one.

Start at :mod:`.word_queries` for distillation without public documents. With such documents,
:mod:`.alignment` matches the teachers' topics, and :mod:`.loss` is the student's loss. The exchange
with the clients is in :mod:`fedkd.algorithms.topic_words` and
:mod:`fedkd.algorithms.topic_documents`.
"""
