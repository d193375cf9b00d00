"""Score a finished run, and write its ``result.json``.

Start at ``classifier_scores``, which uses the test set. Without one, ``agreement`` compares the
students with the teachers, and ``client_evaluation`` asks the clients.
"""
