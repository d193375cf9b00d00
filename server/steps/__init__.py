"""Collect, validate and store what clients release in a step.

:mod:`server.runtime` chooses a module by what the step declares. Start at ``teacher_requests.py``
for a one-shot run, or at ``additive.py`` for anchored rounds and custom algorithms.

- Inputs that steps read: ``input_delivery.py``.
- Sums and predictions from private samples: ``additive.py``.
- Teachers' outputs: ``teacher_requests.py`` asks, ``prediction_store.py`` stores, and
  ``teacher_replies.py`` checkpoints.
- Statistics: ``statistic_collector.py`` sums them, and ``statistic_store.py`` keeps the totals and
  draws the synthetic transfer set.
- Secure aggregation: ``secure_sums.py`` runs a sum, ``secure_protocol.py`` has its messages, and
  ``prediction_sums.py`` applies it to teachers.
"""
