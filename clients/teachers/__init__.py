"""Train and query a client's *teacher*, the private model whose outputs the student learns from.

Start at ``classifier_client.py``. The other modules
support classifiers:

- ``pretrained.py`` queries a model that the client already has.
- ``retraining.py`` trains the teacher on the server's data or soft labels.
- ``instance_odds.py`` estimates on which samples the teacher should count most.
- ``masked_predictions.py`` weights and masks predictions for secure aggregation.
- ``cached_stages.py`` reuses teachers and their outputs between simulations.
- ``audit_probe.py`` lets ``fedkd audit`` query a simulated teacher.

The teachers of anchored rounds are trained by that algorithm's own steps, which run in
:mod:`clients.site`.
"""
