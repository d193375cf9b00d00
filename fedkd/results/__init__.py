"""The stored result of one seed, which the server writes and the reports read.

Start at ``seed_result.SeedResult``, whose fields form ``result.json``.
"""
