"""Simulated adversaries and faults, which wrap the honest ClientApp.

Start at ``app.py``, which decides whether a client misbehaves. ``adversary.py`` poisons a client's
outputs with the attacks in ``attacks.py``, and ``faults.py`` drops, delays or corrupts replies.

Only simulations load this package. Nothing else in ``clients`` may import it.
"""
