"""The training of teachers and students: loops, optimizer, checkpoints and the teachers' losses.

Start at :mod:`.trainer`. :mod:`.minibatches` has the loop over epochs, and :mod:`.linear` fits
linear models with L-BFGS.
"""
