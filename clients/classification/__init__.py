"""A client with a classifier."""
