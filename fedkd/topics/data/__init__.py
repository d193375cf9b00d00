"""Corpus loading and bag-of-words preprocessing for topic models."""
