"""MkDocs hook that makes links to source files and functions work in the built site.

A page links to a function by its file, as in [`Gate.authorize`](../clients/gate.py). That works in
an editor and on GitHub, but the site has no source files. This hook adds a highlighted copy of each
linked file, and points the link at the definition's line. The build fails if the name is gone.
A link with any other text leads to the top of its file.
"""

import ast
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from pygments import highlight
from pygments.formatters import HtmlFormatter
from pygments.lexers import PythonLexer

ROOT = Path(__file__).resolve().parents[1]
LINK = re.compile(r"\[`(?P<name>[\w.]+)`\]\((?P<up>(?:\.\./)*)\.\./(?P<file>[\w/]+\.py)\)")
FILE_LINK = re.compile(r"\]\((?P<up>(?:\.\./)*)\.\./(?P<file>[\w/]+\.py)\)")


def definition_line(file: str, name: str) -> int:
    """Return the line that defines a function, class or ``Class.method``, or raise ``KeyError``."""
    body = ast.parse((ROOT / file).read_bytes()).body
    for part in name.split("."):
        defined = {n.name: n for n in body if isinstance(n, ast.FunctionDef | ast.ClassDef)}
        if part not in defined:
            raise KeyError(f"A page links to {name}, which {file} does not define.")
        body = defined[part].body
    return defined[part].lineno


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add a page for each source file that the documentation links to."""
    text = "\n".join(page.content_string for page in files.documentation_pages())
    for file in sorted({link["file"] for link in FILE_LINK.finditer(text)}):
        formatter = HtmlFormatter(full=True, title=file, lineanchors="line", encoding="utf-8")
        html = highlight((ROOT / file).read_text("utf-8"), PythonLexer(), formatter)
        files.append(File.generated(config, f"source/{file}.html", content=html))
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Point each link at those pages, and a link to a function at its line."""
    return FILE_LINK.sub(r"](\g<up>source/\g<file>.html)", LINK.sub(_site_link, markdown))


def _site_link(link: re.Match[str]) -> str:
    line = definition_line(link["file"], link["name"])
    return f"[`{link['name']}`]({link['up']}source/{link['file']}.html#line-{line})"
