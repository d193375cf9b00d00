"""One distribution a row out of many teachers' answers.

``blocks`` reads the answers, ``weights`` says how much each teacher counts, ``means`` and
``barycenter`` make one distribution of them.
"""
