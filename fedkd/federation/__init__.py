"""What the server and the clients share: schedules, releases, privacy and message formats.

The runtime in ``clients/`` and ``server/`` is built from these definitions. They use a few terms:

- A *job* is a scenario that the server asks the clients to run. Each client's *operator* approves
  it.
- A *step* is one computation on a client, and the *schedule* lists all steps of a job.
- A *release* is anything that leaves a client.
- A client's *policy* states the releases that it allows, and its privacy budget.
- Its *gate* (``clients/gate.py``) refuses all other releases, and its *ledger* records what it
  sent.

Start at :mod:`.algorithm` for the interface of an algorithm, and then read :mod:`.schedule`.
:mod:`.releases` declares what can be sent, :mod:`.privacy` protects it, and :mod:`.protocol`
encodes it. :mod:`.plan` holds a run's settings, and :mod:`.run_directory` names its files.
"""
