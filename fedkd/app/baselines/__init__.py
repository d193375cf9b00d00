"""The models that a student is compared with, such as FedAvg and pooled training.

They need the clients' private data or weights, so they run outside the protocol, and only in
simulations. Start at ``classifier_baselines``.
"""
