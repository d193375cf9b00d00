"""Planning, data preparation and baselines for each task type."""
