"""Teacher queries and student targets for pseudo-subclasses (LELP, Loo et al., 2024)."""
