"""The application layer: scenarios, engines, deployment, reports and the command line.

A *scenario* holds a user's settings, and this layer turns it into a finished run. Start at
:func:`fedkd.app.run.runner.run_scenario`. Each package may import only those on earlier lines:

- :mod:`.scenario` validates the settings, and makes the automatic choices.
- :mod:`.engines` runs simulated clients, and :mod:`.report` presents results.
- :mod:`.infer` derives settings from data and Python objects.
- :mod:`.prepare` loads, partitions and validates the data.
- :mod:`.baselines` trains models to compare with, and :mod:`.check` describes a run in advance.
- :mod:`.run` simulates a scenario.
- :mod:`.audit` attacks a run, :mod:`.deploy` uses real machines, and :mod:`.sweep` runs a grid.
- :mod:`.api` has the Python entry points.
- :mod:`.cli` has the commands.
"""
