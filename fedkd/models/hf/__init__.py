"""Classifiers built on Hugging Face models.

Start at :mod:`.transformer` to fine-tune a model, or at :mod:`.encoder` to train only a head on
frozen embeddings.
"""
