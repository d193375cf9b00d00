"""Server-side implementation of the classification task."""
