"""Helpers for playing the server in secure aggregation."""

import json

from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.secure_aggregation.sharing import Dealing
from fedkd.federation.privacy.secure_aggregation.terms import Terms, plan_tolerance


def make_terms(names, **changes):
    values = {"session": f"transfer-{'0' * 12}", "members": list(names), "settings": {}}
    return Terms(**values | {"tolerance": plan_tolerance(PrivacyPolicy(), len(names))} | changes)


def inbox(holder, index, shares):
    """Return the verification request for a committee member, given the dealers' replies."""
    entries = {
        dealer: [
            json.loads(reply["messages"])[holder],
            *(Dealing(**d).check_for(index) for d in json.loads(reply["dealings"]).values()),
        ]
        for dealer, reply in shares.items()
    }
    return {"shares": json.dumps(entries)}


def signatures(sent):
    """Return the unmasking request, given the replies to both confirmations."""
    return {
        step: json.dumps({name: reply["signature"] for name, reply in sent[step].items()})
        for step in ("participants", "survivors")
    }
