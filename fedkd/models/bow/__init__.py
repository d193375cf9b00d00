"""Bag-of-words classifier on hashed TF-IDF features."""
