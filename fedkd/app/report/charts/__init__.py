"""HTML and SVG charts."""
