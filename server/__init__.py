"""The server runtime: a Flower ServerApp that queries the clients and distills the students.

An algorithm (:mod:`fedkd.algorithms`) declares the *steps* that clients compute, and has a *server
function*, its ``run`` method, that asks for them. This package carries out those calls, with
validation, retries and resuming. Start at ``run_seed`` in ``run.py``, and then read:

- ``classifier_server.py`` or ``topic_server.py``, which call the server function.
- ``runtime.py``, for its ``send``, ``sum`` and ``gather``. ``steps/`` collects each kind of reply,
  and ``requests.py`` sends the messages.
- ``round_collector.py``, which collects the teachers' predictions.
- ``round_aggregate.py``, which aggregates them and has the students trained. The table that opens
  ``docs/architecture.md`` has the files of KNOT, LELP and topics.
- ``evaluation/``, which scores the students and writes ``result.json``.

Privacy policies are enforced in :mod:`clients`, because clients do not trust the server. These
terms recur:

- The *plan* is the scenario with every automatic choice resolved. A *run* executes one seed of it.
- The *queries*, or *transfer set*, are the public or synthetic samples that teachers predict.
- A *release* is anything that leaves a client, and its *declaration* says what it may contain.
- The *quorum* is the minimum number of clients that must reply.
- The *journal* stores the results of finished steps, so that an interrupted run can resume.
"""
