"""Pretrained teachers: saved classifiers and Python functions."""
