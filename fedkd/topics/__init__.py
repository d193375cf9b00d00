"""Topic models, and the mathematics of training one across several sites.

There are two ways to do that, each with its exchange in :mod:`fedkd.algorithms`:

- *Summed clusters* need no public documents. Start at :mod:`.clusters`.
- *Distillation* trains a neural student on the teachers' answers for public documents. Start at
  :mod:`.loss`.

Both give a :class:`~fedkd.topics.topic_model.TopicModel`.
"""
