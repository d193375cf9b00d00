"""Message formats and validation shared by the clients and the server.

Start at :mod:`.messages`, which converts to and from Flower's records. :mod:`.release` is the
format of the arrays that a client sends, and :mod:`.input_encoding` of those that it receives.
"""
