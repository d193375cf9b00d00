"""Brought teachers: the trained models and functions that fedkd queries, but never trains.

Every entry point asks them the same way:

1. :mod:`.originals` rebuilds the user's own samples from the parsed ones.
2. :mod:`.brought` calls the model, and decides whether it may see private samples. A function's
   answers are kept in :mod:`.answer_store`.
3. :mod:`.answers` turns whatever it returns into probabilities.
4. :mod:`.class_names` matches their classes with the student's.

A scenario names such a teacher through :mod:`.frozen` or :mod:`.callable`; see :mod:`.base`.
"""
