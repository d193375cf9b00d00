"""Pseudo-subclasses derived from the within-class structure of teacher embeddings (LELP)."""
