"""The client runtime: a Flower ClientApp that answers an untrusted server from private data.

A *release* is anything that leaves a client. The server asks for one by naming a *step*, a
computation in the algorithm's *schedule*. Start at ``app.py``, which passes each request through
the privacy gate (``gate.py``) to ``step_runner.py``, and the reply back through the gate. A
site's teacher is in ``teachers/classifier_client.py``. ``docs/architecture.md`` maps the core.

Where a release is refused:

- ``Gate.authorize`` in ``gate.py``, before the step runs, if the client's policy forbids it.
- ``Gate.release_reply`` in ``gate.py``, before the reply is sent, if it has undeclared contents
  (``declarations.py``), or exceeds the privacy budget (``accounting.py``) or another limit.

Where differential privacy (DP) noise is added:

- To statistics, votes and other sums: ``Term._draw`` in ``sums.py``.
- To a teacher's predictions, as with PATE: ``Gate.apply_mechanism`` in ``gate.py``.
- To a teacher's gradients, with DP-SGD: ``fedkd/federation/privacy/dp_sgd_training.py``.

Without DP, ``fedkd/generators/perturbation.py`` adds a little noise to hide small counts.

``teachers/`` trains and queries the client's own model, ``secure_aggregation.py`` masks releases,
``pruning.py`` deletes what past rounds have left, and ``simulation/`` adds attacks and faults.
These terms recur:

- The *operator* runs a deployed client. Their *policy* lists the allowed releases and the budget.
- A *job* is a scenario that the client has approved. It has one *run* per seed.
- The *ledger* is the log of the client's releases and their privacy cost.
- The *queries*, or *transfer set*, are the public or synthetic samples that teachers predict.
- To *pin* a value is to store it on first use, and refuse any other value afterward.
- To *replay* a release is to send the stored values again, which reveals nothing new.
"""
