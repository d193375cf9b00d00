"""``fedkd.fit``: infer a scenario from the sites' data, and run it."""
