"""Client request handlers for text classification."""
