"""Pseudo-subclasses derived from the within-class structure of teacher embeddings (LELP).

Start at :mod:`.assignment`, which gives each sample its subclass probabilities. :mod:`.basis` finds
the directions along which a class is split.
"""
