"""Topic model metrics: coherence, diversity, perplexity, topic recovery and downstream accuracy."""
