"""The automatic choices from which :mod:`fedkd.app.scenario.resolve_plan` builds a plan."""
