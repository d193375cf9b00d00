"""Multilayer perceptron for numeric vectors."""
