"""Update an earlier student, the *parent*, instead of training afresh.

The parent is one more teacher, which the server runs at no cost to any privacy budget. Start at
:mod:`.teacher`. :mod:`.experience` gives its weight, and :mod:`.memory` keeps what the new data
lack. Without DP, the rounds start from the parent (:mod:`.start`). Under DP, both models' log odds
are averaged by their effective samples in each class, or a frozen text encoder's two heads are
combined directly (:mod:`.heads`). ``docs/train.md`` is the user's guide.
"""
