"""Run, resume and inspect a simulated scenario.

Start at ``runner.run_scenario``, which prepares each seed, calls the server, and adds the baselines
and the report. ``task_type`` lists what differs between classifiers and topic models.
"""
