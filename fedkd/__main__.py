"""Entry point for ``python -m fedkd``."""

from fedkd.cli.app import main

main()
