"""Helpers for playing the server in secure aggregation."""

import json

from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.secure_aggregation.terms import Terms, plan_tolerance


def make_terms(names, **changes):
    values = {"session": f"transfer-{'0' * 12}", "members": list(names), "settings": {}}
    return Terms(**values | {"tolerance": plan_tolerance(PrivacyPolicy(), len(names))} | changes)


def inbox(holder, sent):
    """Return the unmasking request for a committee member, given the replies of each step."""
    return {
        step: json.dumps({name: json.loads(r["messages"])[holder] for name, r in replies.items()})
        for step, replies in sent.items()
    }
