"""The classification task: distill the clients' class probabilities into a classifier."""
