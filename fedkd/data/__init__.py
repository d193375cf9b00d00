"""Texts with labels: their sources, the public transfer set, and the clients' private rows.

``sources`` finds and reads them, ``corpus`` brings them under one label list, ``transfer`` takes
the public rows out, ``partition`` deals the rest, and ``federation`` does all of this.
"""
