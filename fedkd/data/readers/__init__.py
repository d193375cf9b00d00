"""Dataset readers for local files and the Hugging Face Hub.

Start at :mod:`.sources`, which picks the reader for a scenario's ``data.source``.
"""
