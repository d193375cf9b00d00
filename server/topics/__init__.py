"""Server side of federated topic model distillation."""
