"""Dataset loading, selection of the public transfer set, and partitioning across clients.

The entry point is :func:`fedkd.data.split.federated_data.split_federation`.
"""
