"""Update an earlier student, the *parent*, instead of training afresh.

The parent is one more teacher, which the server runs at no cost to any privacy budget. Start at
:mod:`.teacher`. :mod:`.experience` gives its weight, and :mod:`.memory` keeps what the new data
lack. ``docs/train.md`` explains the method.
"""
