"""MkDocs hook that adds ``CHANGELOG.md`` to the site."""

import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

CHANGELOG = Path(__file__).resolve().parents[1] / "CHANGELOG.md"
LINK_OUTSIDE_SITE = re.compile(r"\[([^\[\]]+)\]\((?!docs/|#|https:)[^)]+\)")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the changelog as a page, with its links made relative to the site."""
    text = LINK_OUTSIDE_SITE.sub(r"\1", CHANGELOG.read_text("utf-8"))
    files.append(File.generated(config, "changelog.md", content=text.replace("](docs/", "](")))
    return files
