"""A coordinator's side of several jobs for four hospitals, without training a student."""

import json
from collections.abc import Sequence
from pathlib import Path

from fedkd.app.deploy.approval.decisions import receive_job
from fedkd.data.types.storage import fingerprint
from fedkd.federation.protocol.job import Job
from fedkd.federation.protocol.messages import parse_description, read_refusal
from fedkd.federation.protocol.release import ARRAYS
from fedkd.federation.releases.drawn_queries import Template
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import ask
from tests.app.deploy.jobs import submit
from tests.clients.secagg import inbox, make_terms, signatures
from tests.federation.step_requests import STEP

AUTOMATIC = "allow = ['defaults', 'exact_statistics']\napproval.automatic = true\n"
STRICT = f"{AUTOMATIC}approval.require_secure_aggregation = true\n"
SECURE = "privacy.secure_aggregation=true"
NOISE = 30
DP = f"privacy.mechanism={{name='gaussian', noise_multiplier={NOISE}}}"


def statistics_job(root: Path, *overrides: str, clients: Sequence[str] = hospitals.NAMES) -> Job:
    """Create a job without teachers, for any of the enrolled hospitals."""
    only = "privacy.statistics_only=true", "clients.evaluate_student=false"
    job = submit(root, *only, "privacy.spare_clients=0", *overrides)
    scenario = job.scenario | {"clients": job.scenario["clients"] | {"count": len(clients)}}
    return Job(**job.model_dump() | {"clients": tuple(clients), "scenario": scenario})


def deliver(root: Path, job: Job, names: Sequence[str] = hospitals.NAMES) -> str:
    """Send a job to some hospitals, and return the names of those that approve it automatically."""
    return "".join(name for name in names if receive_job(root / "clients" / name, job.to_bytes()))


def statistic_fields(job: Job) -> dict:
    transfer_id = Template.of(job.public[0].transfer).id
    plan = {"num_bins": 12, "moments": 2}
    return {"step": "table_statistics", "transfer_id": transfer_id, **plan}


def ask_statistic(root: Path, job: Job, name: str):
    """Request a hospital's statistics without masks."""
    return ask(root / "clients" / name, job.runs[0], STEP, **statistic_fields(job))


def upload_statistic(root: Path, job: Job, members: Sequence[str], noise: float = 0) -> Session:
    """Have hospitals mask their statistics. Those that do are the result's ``active`` ones."""
    fields = statistic_fields(job)
    settings = {key: fingerprint([json.dumps(fields[key])]) for key in ("num_bins", "moments")}
    name = f"table_statistics-{fields['transfer_id'][:12]}"
    session = Session(
        root, job, members, session=name, settings=settings | {"noise_multiplier": noise}
    )
    session.set_up().upload(**fields)
    return session


class Session:
    """The steps of one secure sum. Whoever refuses a step is left out of the later ones.

    Attributes:
        refusals: The refusal of each such client.
    """

    def __init__(self, root: Path, job: Job, members: Sequence[str], seed=0, **terms) -> None:
        self.root = root
        self.job = job
        self.seed = seed
        self.terms = make_terms(members, **terms)
        self.active = list(members)
        self.refusals = {}
        self._confirmations = {}

    def step(self, kind: str, fields=lambda name: {}) -> dict:
        """Send each active client the request with its ``fields``, and return the replies."""
        replies = {}
        for name in self.active:
            values = {"terms": self.terms.model_dump_json(), **fields(name)}
            client = self.root / "clients" / name
            message_type = STEP if "step" in values else f"query.secagg_{kind}"
            reply = ask(client, self.job.runs[self.seed], message_type, **values)
            if refusal := read_refusal(reply):
                self.refusals[name] = refusal
            else:
                replies[name] = reply if ARRAYS in reply else parse_description(reply)
        self.active = list(replies)
        return replies

    def set_up(self) -> Session:
        """Run the steps before the upload."""
        keys = self.step("keys")
        shares = self.step("shares", lambda _: {"keys": json.dumps(keys)})
        self._confirm("participants", lambda name: inbox(name, shares))
        return self

    def upload(self, **fields) -> list[str]:
        """Return the clients that send masked values."""
        return list(self.step("masked", lambda _: {"step": "predict_transfer"} | fields))

    def unmask(self, survivors: Sequence[str]) -> list[str]:
        """Declare all other clients absent, and return those that reveal their shares."""
        self.active = [name for name in self.active if name in survivors]
        self._confirm("survivors")
        return list(self.step("unmask", lambda _: signatures(self._confirmations)))

    def _confirm(self, key: str, fields=lambda name: {}) -> None:
        names = json.dumps(self.active)
        self._confirmations[key] = self.step("confirm", lambda name: {key: names} | fields(name))
