"""Turn a user's data and Python objects into the settings of a scenario.

Start at ``interview``, which makes the decisions of both ``fedkd init`` and ``fedkd.fit``.
``python_inputs`` and ``python_models`` convert the objects that are passed from Python.
"""
