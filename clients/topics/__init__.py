"""Client request handlers for topic modeling."""
