"""Grid search over scenario keys."""
