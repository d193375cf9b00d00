"""Answers as they are."""

from __future__ import annotations

from typing import Literal

from fedkd.privacy.mechanisms.base import Mechanism


class Unprotected(Mechanism):
    """Nothing is done, and nothing is guaranteed."""

    name: Literal["none"] = "none"

    description = "as they are"
