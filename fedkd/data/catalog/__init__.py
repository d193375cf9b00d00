"""Named datasets, which are downloaded and converted on first use.

Start at :mod:`.recipes`. The datasets themselves are listed in ``recipes.toml``.
"""
