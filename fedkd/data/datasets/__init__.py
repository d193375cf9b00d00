"""PyTorch and Hugging Face Datasets that are passed from Python.

:mod:`.items` reads a Dataset for training and prediction alike. :mod:`.classes` finds the class
names behind its labels, and :mod:`.conversion` makes the DataFrames that a run saves.
"""
