"""Pretrained teachers: saved classifiers and Python functions.

fedkd queries these teachers, but never trains them. Start at :mod:`.base`, which :mod:`.frozen`
implements for saved classifiers and :mod:`.callable` for functions.
"""
