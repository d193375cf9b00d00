"""A built-in model with other defaults. Select it with ``teacher.model = "quick"``.

List the file in ``plugins`` even if you pass an instance from Python. Only methods and algorithms
run without a plugin file.
"""

from typing import Literal

from fedkd.models.bow.model import BagOfWords


class Quick(BagOfWords):
    """A bag-of-words classifier with fewer features and epochs."""

    model: Literal["quick"] = "quick"
    num_features: int = 4096
    epochs: int = 3
