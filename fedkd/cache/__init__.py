"""The content-addressed cache of teachers, predictions, embeddings, students and baselines.

A result is stored under a hash of its settings, data and code, so runs can share the stages that
they have in common. Start at :mod:`.stages`. :mod:`.keys` computes the hashes. Simulations
also store whole rows here, with :mod:`fedkd.app.run.row_cache`.
"""
