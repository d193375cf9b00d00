"""Encoding and validation of the messages between topic modeling clients and the server.

Start at :mod:`.topic_interface`, which is what the topic algorithms call. The models and their
mathematics are in :mod:`fedkd.topics`.
"""
