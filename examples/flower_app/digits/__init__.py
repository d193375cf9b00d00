"""Federated distillation of handwritten digit classifiers."""
