"""Federated knowledge distillation of neural topic models."""
