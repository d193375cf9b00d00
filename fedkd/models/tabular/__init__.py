"""Models for tables: preprocessing, a multilayer perceptron and scikit-learn teachers."""
