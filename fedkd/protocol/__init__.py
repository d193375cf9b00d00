"""What crosses the boundary, as both sides see it."""
