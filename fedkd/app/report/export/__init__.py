"""Export of results as figures and model cards."""
