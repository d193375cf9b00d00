"""The coverage check's rules for each input type. :mod:`fedkd.models.coverage` applies them."""
