"""Corpus loading and bag-of-words preprocessing for topic models.

Start at :mod:`.corpus`, which loads the documents. :mod:`.vocabulary` turns them into word counts.
"""
