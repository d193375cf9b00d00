"""The automatic choices from which :mod:`fedkd.app.scenario.resolve_plan` builds a plan.

Start at :mod:`.draft`, which records each choice with its reason. :mod:`.default_algorithm` chooses
the algorithm, and :mod:`.releases` the transfer set and the privacy mechanism.
"""
