"""Adapter for Flower's internal modules, which may change in any Flower release.

The rest of fedkd imports only ``flwr.app``, ``flwr.clientapp``, ``flwr.serverapp`` and
``flwr.simulation``. Run ``pytest tests/flower`` before allowing a new Flower version.

Start at :mod:`.node` for a client's side, and at :mod:`.superlink` for the server's.
"""
