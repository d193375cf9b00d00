"""The automatic choices from which :mod:`fedkd.app.scenario.plan` builds a plan."""
