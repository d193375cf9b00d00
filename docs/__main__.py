"""Regenerate the reference pages and benchmark tables with ``python -m docs``."""

from __future__ import annotations

from docs import api, commands, compatibility, errors, performance, scenario

GENERATORS = (api, commands, compatibility, errors, performance, scenario)

if __name__ == "__main__":
    for generator in GENERATORS:
        generator.PAGE.write_text(generator.render(), encoding="utf-8")
