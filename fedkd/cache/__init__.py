"""The content-addressed cache of teachers, predictions, embeddings, students and baselines."""
