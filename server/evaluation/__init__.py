"""Score a finished run, and write its ``result.json``.

Start at ``classifier_scores.py``, which scores students, teachers and baselines on the test set.
Without a test set, ``agreement.py`` compares the students with the teachers. In either case,
``client_evaluation.py`` can have the clients score the student on their own test data.
``result_file.py`` adds traffic, timings and warnings, and writes the file.
"""
