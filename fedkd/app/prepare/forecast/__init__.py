"""Predict the steps, traffic and privacy cost of a run.

Both ``fedkd check`` and a run use these forecasts to refuse what a policy would not allow. Start at
``expected_steps``, and then read ``client_policies``.
"""
