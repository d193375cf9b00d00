"""Simulated adversaries and faults, which wrap the honest ClientApp.

Only simulations load this package. Nothing else in ``clients`` may import it.
"""
