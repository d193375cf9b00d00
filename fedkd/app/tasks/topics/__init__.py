"""Planning, data preparation, baselines and reports for topic modeling scenarios."""
