"""The stages from the queries to a calibrated student, which every entry point runs.

==================================  ======================================================
:mod:`~fedkd.pipeline.settings`     what to run, with every automatic choice already made
:mod:`~fedkd.pipeline.queries`      the queries, and their generator
:mod:`~fedkd.pipeline.targets`      the teachers of each method, and their aggregation
:mod:`~fedkd.pipeline.rounds`       the students of an algorithm's rounds
:mod:`~fedkd.pipeline.local_data`   a client's side of them: its split, sums and teacher
:mod:`~fedkd.pipeline.label_free_calibration`  the student's temperature and intercepts
:mod:`~fedkd.pipeline.student`      a method's tuned and calibrated student
:mod:`~fedkd.pipeline.student`       trial students that select its hyperparameters
:mod:`~fedkd.pipeline.fitting`      a student's model and data, and a single fit
==================================  ======================================================
"""
