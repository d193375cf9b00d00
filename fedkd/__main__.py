"""Entry point for ``python -m fedkd``."""

from fedkd.app.cli.app import main

main()
