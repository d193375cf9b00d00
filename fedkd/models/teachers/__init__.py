"""Pretrained teachers: models, functions and prediction files."""
