"""``python -m fedkd``: the command line."""

from fedkd.cli.app import main

main()
