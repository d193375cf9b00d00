"""The manual's pages and their code blocks, so that tests can execute them."""

import re
from pathlib import Path

DOCS = Path(__file__).resolve().parents[1] / "docs"


def page_text(name: str, section: str = "") -> str:
    """Return a page, or only its section with this second-level heading."""
    text = (DOCS / f"{name}.md").read_text("utf-8")
    return text.split(f"\n## {section}\n")[1].split("\n## ")[0] if section else text


def python_blocks(text: str) -> list[str]:
    """Return the blocks that run. Those tagged ``py`` are fragments, and do not."""
    return re.findall(r"^```python\n(.*?)^```", text, re.S | re.M)
