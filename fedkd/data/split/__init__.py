"""The division of the data into a test set, clients, a transfer set and the server's part.

Start at :mod:`.federated_data`.
"""
