"""Corpus loading and bag-of-words preprocessing for topic models.

Start at :mod:`.corpus`, which loads the documents. :mod:`.words` splits them into words, and
:mod:`.vocabulary` selects and counts those.
"""
