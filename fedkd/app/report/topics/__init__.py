"""HTML reports and summary tables for topic modeling runs."""
