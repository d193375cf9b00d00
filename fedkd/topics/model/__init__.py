"""Neural topic models, which are the teachers and the student of topic distillation.

Start at :mod:`.training`, which builds and trains the :mod:`.network` that the :mod:`.settings`
describe.
"""
