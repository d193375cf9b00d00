"""Encoding and validation of the messages between topic modeling clients and the server."""
