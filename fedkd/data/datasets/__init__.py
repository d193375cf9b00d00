"""PyTorch and Hugging Face Datasets that are passed from Python.

Start at :mod:`.conversion`, which makes the DataFrames that a run saves. :mod:`.classes` finds the
class names behind a Dataset's labels. The items are read by :mod:`fedkd.data.types.dataset_items`,
for training and prediction alike.
"""
