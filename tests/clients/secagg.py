"""Helpers for playing the server in secure aggregation."""

import json

from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.secure_aggregation.terms import Terms, plan_tolerance


def make_terms(names, **changes):
    values = {"session": f"transfer-{'0' * 12}", "members": list(names), "settings": {}}
    return Terms(**values | {"tolerance": plan_tolerance(PrivacyPolicy(), len(names))} | changes)


def inbox(holder, shares):
    """Return the field with a client's encrypted shares, given its peers' replies."""
    entries = {owner: json.loads(reply["messages"])[holder] for owner, reply in shares.items()}
    return {"shares": json.dumps(entries)}


def signatures(sent):
    """Return the unmasking request, given the replies to both confirmations."""
    return {
        step: json.dumps({name: reply["signature"] for name, reply in sent[step].items()})
        for step in ("participants", "survivors")
    }
