"""Differential privacy mechanisms, accounting and secure aggregation.

Start at :mod:`.config`, which defines a client's *policy*: its mechanism, budget and limits.

- Noise: :mod:`.mechanisms` has DP-SGD, PATE and the Gaussian mechanism. The noise on sums is drawn
  in :mod:`.discrete_gaussian`, and ``clients/sums.py`` applies it.
- Refusals: :mod:`.allow_list` and :mod:`.policy` say what a client may send, and
  ``clients/gate.py`` enforces that.
- Accounting: :mod:`.ledger` records each reply, :mod:`.accountant` computes ε, and :mod:`.budget`
  tracks it across runs.
- Masks: :mod:`.secure_aggregation` hides each client's part of a sum.
"""
