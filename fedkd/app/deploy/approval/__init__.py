"""Review, approval and preparation of jobs on a deployed client.

A *job* is a scenario and public data from the untrusted server. A client serves it only once its
operator or its standing policy has approved it. Start at :mod:`.decisions`. :mod:`.job_plan` checks
a job against the policy, and :mod:`.review` describes it to the operator.
"""
