"""Hyperparameter sweeps over scenario keys, by grid search or with Optuna."""
