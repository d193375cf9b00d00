"""The configuration and files of a simulated client."""

from __future__ import annotations

import shutil
from pathlib import Path

from fedkd.federation.protocol.client_config import ClientConfig
from fedkd.models.spec import ModelSpec

HONEST = ClientConfig("a", 0, ("x", "y", "z"), ModelSpec(), "float16", "mean", 1, "public")


def remove_teacher(client_dir: Path) -> None:
    """Delete a client's saved teacher to force retraining."""
    shutil.rmtree(client_dir / "teacher")
    (client_dir / "teacher.json").unlink()
