"""What a client with a topic model sends, as both sides see it."""
