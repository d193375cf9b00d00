"""The default mechanism, which applies no privacy protection."""

from __future__ import annotations

from typing import Literal

from fedkd.privacy.mechanisms.base import Mechanism


class Unprotected(Mechanism):
    """Release predictions unmodified, without a privacy guarantee."""

    name: Literal["none"] = "none"

    description = "unmodified"
