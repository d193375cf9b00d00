"""Regenerate the reference pages and the editor schema with ``python -m docs``."""

from docs import api, commands, compatibility, editor_schema, errors, routes, scenario

GENERATORS = (api, commands, compatibility, editor_schema, errors, routes, scenario)

if __name__ == "__main__":
    for generator in GENERATORS:
        generator.PAGE.write_text(generator.render(), encoding="utf-8")
