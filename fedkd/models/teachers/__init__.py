"""Pretrained teachers: models, endpoints, functions and prediction files."""
