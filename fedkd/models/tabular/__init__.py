"""Models for tables: preprocessing, a multilayer perceptron and scikit-learn teachers.

Start at :mod:`.mlp` or :mod:`.estimator`. :mod:`.preprocessing` turns rows into feature vectors.
"""
