"""Load, partition and validate the data and models of a run, before any training.

Start at ``classifier_data`` or ``topic_data``. ``forecast`` predicts what the run will ask of each
client, and ``deployed`` prepares the machines of a real deployment.
"""
