"""Train and evaluate the student topic models, from the releases that a run has stored.

Start at :mod:`.from_documents` if the teachers predicted public documents, or at :mod:`.from_words`
if they were queried with words.
"""
