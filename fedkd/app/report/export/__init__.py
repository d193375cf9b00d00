"""Export of results as tables, figures and model cards."""
