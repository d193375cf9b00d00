"""Disjoint transfer, test and private splits. Replace these with your own data."""

import pandas as pd
from sklearn.datasets import load_digits
from sklearn.utils import shuffle

CLASS_NAMES = [str(digit) for digit in range(10)]

_pixels, _labels = shuffle(*load_digits(return_X_y=True), random_state=0)
_images = (_pixels / 16).astype("float32")
_table = pd.DataFrame(_images).add_prefix("pixel_")


def load_transfer():
    """Return the public, unlabeled images. The server and every client need the same ones."""
    return _table[:600]


def load_test():
    """Return the server's test images and labels."""
    return _images[600:900], _labels[600:900]


def load_private(partition_id, num_partitions):
    """Return one client's training images and labels."""
    rows = slice(900 + partition_id, None, num_partitions)
    return _table[rows].assign(label=_labels[rows])
