"""Prepare the server's and each client's files for one seed of a deployed job.

Start at ``job_setup``, which has what classifiers and topic models share.
"""
