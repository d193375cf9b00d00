"""Whole jobs against FedAvg in stock Flower and pfl-research, at the same test score."""
