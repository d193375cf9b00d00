"""Pretrained teachers: saved classifiers and Python functions.

fedkd queries these teachers, but never trains them. Start at :mod:`.base`, which :mod:`.frozen`
implements for saved classifiers and :mod:`.callable` for functions and other Python objects. Both
query a Transformers model through :mod:`.text_classifier`, and match classes in
:mod:`.class_names`. ``fedkd.distill`` uses the same code.
"""
