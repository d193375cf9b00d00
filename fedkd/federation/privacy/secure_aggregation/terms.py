"""The public parameters of a secure aggregation: its members, thresholds and settings.

The server proposes them. Each client checks them against its own policy and signs them with its
keys. The package's docstring has the security argument.
"""

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from pydantic import BaseModel, ConfigDict, ValidationError

from fedkd._utils.file_hashes import hash_file
from fedkd.data.types.storage import fingerprint
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.federation.protocol.request_fields import TERM_SETTINGS, CheckedFields
from fedkd.federation.run_directory import run_name

MIN_CLIENTS = 3
MAX_MASKED_SIMULATION = 100  # Larger simulations add the same integers without masks.
# A client's keys: for pairwise masks, its self-mask, encryption and confirmations.
KEY_NAMES = ("mask", "self", "seal", "confirm")
CURVE_KEY_NAMES = ("mask", "self", "seal")  # These are on P-256, and the last is an Ed25519 key.
SECRET_NAMES = ("self", "mask")  # The shared ones, in the order of a holder's pair of shares.


@dataclass(frozen=True)
class Tolerance:
    """The maximum number of colluding clients, and the minimum size of an unmasked sum."""

    num_colluding: int
    min_survivors: int

    @property
    def num_honest(self) -> int:
        """Minimum number of honest clients in a sum, who together must add all of its DP noise."""
        return self.min_survivors - self.num_colluding

    def check(self, policy: PrivacyPolicy, num_members: int, num_enrolled: int = 0) -> None:
        """Raise ``PolicyError`` if this is weaker than :func:`plan_tolerance` for a policy."""
        required = plan_tolerance(policy, num_members, num_enrolled)
        for key, actual, minimum in (
            ("max_colluding", self.num_colluding, required.num_colluding),
            ("min_clients", self.min_survivors, policy.min_clients or 0),
            ("max_dropout", self.min_survivors, required.min_survivors),
            ("max_dropout", self.min_survivors, _min_survivors(num_members, self.num_colluding)),
        ):
            if actual < minimum:
                raise PolicyError(
                    f"A sum of {self.min_survivors} clients, of which {self.num_colluding} may "
                    "collude, is weaker than this client's $key ($value) allows.",
                    key=key,
                    value=getattr(policy, key),
                    hint="Set the same value in the scenario's [privacy] table.",
                )

    def check_planned(self, policy: PrivacyPolicy, num_members: int, num_enrolled: int) -> None:
        """Raise ``PolicyError`` unless this is exactly the tolerance of an approved job's policy.

        Promising more survivors looks stricter, but lowers each client's share of the noise.
        """
        planned = plan_tolerance(policy, num_members, num_enrolled)
        if self != planned:
            message = (
                f"The approved job sums at least {planned.min_survivors} clients, of which "
                f"{planned.num_colluding} may collude, but the request has another $key."
            )
            raise PolicyError(message, key="tolerance")


def plan_tolerance(policy: PrivacyPolicy, num_members: int, num_enrolled: int = 0) -> Tolerance:
    """Return the tolerance that a policy requires of a sum over ``num_members`` clients.

    Colluders are counted among all enrolled clients, since the server chooses whom to leave out.

    >>> plan_tolerance(PrivacyPolicy(), 10)
    Tolerance(num_colluding=3, min_survivors=7)
    """
    colluding = math.floor(round(policy.max_colluding * max(num_members, num_enrolled), 6))
    remaining = num_members - math.floor(round(policy.max_dropout * num_members, 6))
    minimum = max(policy.min_clients or MIN_CLIENTS, _min_survivors(num_members, colluding))
    return Tolerance(colluding, max(remaining, minimum))


def smallest_sum(policy: PrivacyPolicy, num_enrolled: int) -> Tolerance:
    """Return the tolerance of the smallest sum that a policy lets the server unmask.

    The server chooses whom to invite, and dropouts count only from there. ``max_dropout`` thus has
    no effect on this size, and only ``min_clients`` raises it above two honest clients.

    >>> smallest_sum(PrivacyPolicy(max_dropout=0), 10)
    Tolerance(num_colluding=3, min_survivors=5)
    """
    return plan_tolerance(policy, 0, num_enrolled)


def max_noise_shares(policy: PrivacyPolicy, num_enrolled: int) -> int:
    """Return the most clients that can share a secure sum's DP noise, or 0 if each adds its own.

    A server that invites every enrolled client makes each one's share smallest.

    >>> max_noise_shares(PrivacyPolicy(mechanism={"name": "gaussian"}), 10)
    4
    """
    if get_mechanism(policy.for_statistics()).protection != "noisy-sums":
        return 0
    return plan_tolerance(policy, num_enrolled).num_honest


def max_spare_clients(policy: PrivacyPolicy, num_members: int, num_enrolled: int = 0) -> int:
    """Return a sum's dropout tolerance. It is negative if the members are too few to start.

    >>> [max_spare_clients(PrivacyPolicy(), count) for count in (3, 4, 5, 10)]
    [0, 1, 1, 3]
    """
    return num_members - plan_tolerance(policy, num_members, num_enrolled).min_survivors


def _min_survivors(num_members: int, num_colluding: int) -> int:
    """Return the size at which a group has two honest clients, and shares one with any other."""
    return max(num_colluding + 2, (num_members + num_colluding) // 2 + 1)


class Terms(BaseModel):
    """Everything that the clients of one secure aggregation must agree on.

    Attributes:
        session: The result of :func:`session_name`.
        members: Names of the invited clients.
        tolerance: Collusion and dropout bounds.
        settings: How each client computes its input, such as weights or the noise multiplier.
        masked: Whether inputs are masked. Only simulated clients accept False.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)

    session: str
    members: list[str]
    tolerance: Tolerance
    settings: dict[str, int | float | str]
    masked: bool = True

    @classmethod
    def parse(cls, text: str) -> Terms:
        """Read untrusted terms from JSON, raising ``ReleaseError`` if they are malformed."""
        try:
            terms = cls.model_validate_json(text)
        except ValidationError as error:
            raise ReleaseError("The request's $key are malformed.", key="terms") from error
        CheckedFields(terms.settings, TERM_SETTINGS)
        return terms

    @cached_property
    def digest(self) -> str:
        """Hash of the terms. Masks only cancel between clients with the same one."""
        return fingerprint([self.model_dump_json()])

    def list_digest(self, step: str, names: list[str]) -> bytes:
        """Return the message a client signs to confirm the "participants" or the "survivors"."""
        return bytes.fromhex(fingerprint([self.digest, step, json.dumps(names)]))

    def signing_context(self, run_dir: Path) -> str:
        """Hash what deployed clients sign with their keys, given the caller's own run directory."""
        # The whole job, since a coordinator can search for two jobs with the same ID.
        job = hash_file(run_dir.parent / JOB_FILE)
        return fingerprint([job, run_name(run_dir), self.digest])


def signed_keys(context: str, client: str, keys: Mapping[str, str]) -> bytes:
    """Return the message that binds a client's public keys to a :meth:`Terms.signing_context`."""
    values = [context, client, *(keys[name] for name in KEY_NAMES)]
    return json.dumps(["fedkd secure aggregation", *values]).encode()


NO_HISTORY = fingerprint([])  # of a step on the private samples that inherits no state


def extend_history(previous: str, digest: str) -> str:
    """Hash all that the server has had a teacher learn.

    It is part of the terms of later rounds. A server that sent different soft labels to different
    clients could otherwise control or freeze all teachers but one (Pasquini et al., 2022).

    Args:
        previous: The history of the teacher that a step starts from; "" for the first teacher.
        digest: The hash of that step's round, queries and inputs.
    """
    return fingerprint([previous, digest])


def session_name(set_name: str, public_id: str, round_index: int) -> str:
    """Name the sum over a public set in a zero-based round. Each session has its own masks."""
    name = f"{set_name}-{public_id[:12]}"
    return f"{name}-round-{round_index}" if round_index else name
