"""A client with a topic model."""
