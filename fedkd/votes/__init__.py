"""The arithmetic of private votes, whose exchange is in :mod:`fedkd.algorithms.votes`.

At a client, :mod:`.query_weights` turns each record into weights on the queries, with
:mod:`.row_vectors` for a table, and :mod:`.exact_sums` adds up the records' votes.

At the server, start at :mod:`.descent`, which is the optimizer. :mod:`.kernel` gives it the
queries' features and a start, and :mod:`.linear` does so for the embeddings of a text encoder.
"""

VOTES = "votes"  # the name of the step, and of its array
