"""Adapter for Flower's internal modules, which may change in any Flower release.

The rest of fedkd imports only ``flwr.app``, ``flwr.clientapp``, ``flwr.serverapp`` and
``flwr.simulation``. Run ``pytest tests/flower`` before allowing a new Flower version.
"""
