"""Federated knowledge distillation of neural topic models.

:func:`merge_topics` is a standalone function that works with topic models from any library.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import lazy_loader

if TYPE_CHECKING:
    from fedkd.topics.merging import merge_topics

__all__ = ["merge_topics"]
__getattr__, __dir__, _ = lazy_loader.attach(__name__, submod_attrs={"merging": __all__})
