"""Bag-of-words classifier on hashed TF-IDF features.

Start at :mod:`.model`. Its features come from :mod:`.tfidf`.
"""
