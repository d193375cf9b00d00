"""The stages from the queries to a calibrated student, which every entry point runs.

The *queries* are the unlabeled samples that teachers predict. Both a federated run and
``fedkd.distill`` use these stages. Start at :func:`fedkd.pipeline.student.train_student`.

- :mod:`.settings`: what to run, with every automatic choice already made
- :mod:`.queries`: the queries and their source
- :mod:`.targets`: the teachers of each method, and their aggregation
- :mod:`.student`: a method's tuned and calibrated student
- :mod:`.fitting`: a student's model and data, and a single fit
- :mod:`.label_free_calibration`: the student's temperature and intercepts
- :mod:`.rounds`: the records of the students that an algorithm's rounds produce

The computations of a client are here too, without any messages:

- :mod:`.local_data`: its held-out samples, validation sums and anchored teacher
- :mod:`.client_model` and :mod:`.batches`: the model that it keeps from round to round
- :mod:`.follow_up`: its teacher's embeddings or pseudo-subclasses
"""
