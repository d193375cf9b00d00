"""Regenerate the reference pages with ``python -m docs``."""

from __future__ import annotations

from docs import api, commands, compatibility, errors, routes, scenario

GENERATORS = (api, commands, compatibility, errors, routes, scenario)

if __name__ == "__main__":
    for generator in GENERATORS:
        generator.PAGE.write_text(generator.render(), encoding="utf-8")
