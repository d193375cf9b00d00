"""Classifiers built on Hugging Face models."""
