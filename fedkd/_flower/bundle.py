"""Construction of Flower app bundles (FAB) in memory."""

from flwr.cli.build import build_fab_from_files


def build_bundle(pyproject: str) -> bytes:
    """Return an app bundle that contains only the given ``pyproject.toml``."""
    return build_fab_from_files({"pyproject.toml": pyproject.encode()})[0]
