"""The students of completed jobs: their delivery to clients, and retraining from them."""
