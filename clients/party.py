"""What every party is: a folder of its own, with its configuration, policy and private rows."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fedkd.errors import DataError, expected, rejected
from fedkd.files import count_rows, file_digest, folder_digest, read_rows
from fedkd.models import is_finished
from fedkd.privacy.keystream import NoiseKey, Stream, noise_secret
from fedkd.privacy.mechanisms.base import TeacherSetup
from fedkd.privacy.policy import open_policy, read_policy
from fedkd.privacy.statistics import statistic_events
from fedkd.protocol.messages import Fields, Figures, Scalar
from fedkd.protocol.party_config import PartyConfig, read_party_config
from fedkd.protocol.receipts import SignEntry, receipt_signer
from fedkd.protocol.release import RowRange, fingerprint
from fedkd.run_folder import ROUNDS, run_name
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.seeds import seed_for, teacher_seed

from .public_sets import PUBLIC_SETS, public_fingerprint, public_texts, store_block


@dataclass(frozen=True)
class Party:
    """A data holder. Everything under ``folder`` is its own and stays there.

    Attributes:
        folder: see above.
        config: what it has agreed to.
        round: the round from whose beginning its teacher is; 0 for one that knows no digest.
    """

    folder: Path
    config: PartyConfig
    round: int = 0

    @property
    def home(self) -> Path:
        """Where the teacher of this round lies."""
        return self.folder / ROUNDS / str(self.round) if self.round else self.folder

    def at_round(self, number: int) -> Party:
        """Return the party with the newest teacher that it has had up to a round.

        Those of later rounds were made from the first, and do not outlive it.
        """
        if not (self.folder / "teacher.json").is_file():
            return replace(self, round=0)
        most = 0 if self.config.rounds is None else self.config.rounds.count - 1
        rounds = (replace(self, round=earlier) for earlier in range(min(number, most), 0, -1))
        trained = (party for party in rounds if (party.home / "teacher.json").is_file())
        return next(trained, replace(self, round=0))

    @property
    def trained(self) -> Party:
        """The party with the teacher that last read private rows: what follows costs nothing."""
        rounds = self.config.rounds
        learns = rounds is not None and rounds.private_steps == "every-round"
        return self if learns else replace(self, round=0)

    @property
    def root(self) -> Path:
        """Where ledger, budget, their lock and the noise key lie: one folder for all runs.

        In a simulation every run has parties of its own, and this is the party's folder there.
        """
        return self.folder.resolve().parents[1] if self.config.deployed else self.folder

    @property
    def cache(self) -> Path:
        """Where embeddings and answers wait for the party's later runs; nobody else reads them."""
        return self.root / "cache"

    @property
    def run(self) -> str | None:
        """Configuration and seed, by which a deployed party's ledger tells its runs apart."""
        return run_name(self.folder) if self.config.deployed else None

    @property
    def sign_entry(self) -> SignEntry | None:
        """What signs the lines of a deployed party's ledger."""
        return receipt_signer(self.folder, self.root) if self.config.deployed else None

    @property
    def label_id(self) -> str:
        """Fingerprint of the label list."""
        return fingerprint(self.config.labels)

    @property
    def policy(self) -> PrivacyPolicy:
        """The party's policy; everything is allowed where it has written none."""
        return read_policy(self.folder) or open_policy()

    @property
    def rows(self) -> int:
        """How many private rows there are."""
        return count_rows(self._private_file("private"))

    @property
    def rows_digest(self) -> str:
        """Digest of the private rows."""
        return file_digest(self._private_file("private"))

    @property
    def teacher_rows(self) -> int | None:
        """Rows that the teacher was trained on; None where one that existed before does not say."""
        if not is_finished(self.config.teacher.model):
            return self.rows
        size: int | None = self.config.teacher.settings.get("size")
        return size

    @property
    def noise_key(self) -> NoiseKey:
        """What the party's protective noise is drawn from; no two rounds share any."""
        secret = noise_secret(self.root) if self.config.deployed else b""
        seed, name = self.config.seed, self.config.name
        return NoiseKey(
            seed_for(seed, name, self.round, "noise") if self.round else seed, name, secret
        )

    @property
    def names_origins(self) -> bool:
        """Whether the ledger tells noises apart; a simulation's first round has one teacher."""
        return self.config.deployed or self.round > 0

    def origin_of(self, stream: Stream) -> str:
        """Return what the ledger calls noise by, "" where it does not."""
        return stream.name if self.names_origins else ""

    @property
    def teacher_digest(self) -> str:
        """Digest of the teacher as it lies in the folder, and of its settings."""
        files = folder_digest(self.home, "teacher")
        return hashlib.sha256(repr((self.config.teacher.settings, files)).encode()).hexdigest()

    @property
    def teacher_setup(self) -> TeacherSetup:
        """What a mechanism needs that trains the teacher itself."""
        policy, rounds = self.policy, self.config.rounds
        return TeacherSetup(
            folder=self.home,
            model=self.config.teacher,
            labels=self.config.labels,
            seed=teacher_seed(self.config.seed, self.config.name),
            noise=self.noise_key,
            epsilon=policy.epsilon,
            delta=policy.delta,
            beside=statistic_events(policy) if self.config.density_ratios else (),
            cache=self.cache,
            trainings=1 if rounds is None else rounds.trainings,
        )

    @property
    def public_folder(self) -> Path:
        """Where the public texts lie."""
        return (self.folder / self.config.public).resolve()

    def describe(self) -> dict[str, Scalar]:
        """Return what the server needs to know before it asks; no rows where nobody knows them."""
        return {
            "party": self.config.name,
            "rows": self.teacher_rows or 0,
            "label_id": self.label_id,
            "teacher": self.config.teacher.model,
        }

    def receive_texts(self, fields: Fields) -> Figures:
        """Store a block of public texts; see :func:`clients.public_sets.store_block`."""
        return {"rows": store_block(self.folder, self.config, fields)}

    def private_rows(self, name: str) -> dict[str, list[Any]]:
        """Return the party's own rows by column, "private" or "test"; for its own handlers.

        A party may have no test rows, but must have the file of private ones.
        """
        if name == "test":
            return read_rows(self.folder / "test.jsonl", missing_ok=True)
        return read_rows(self._private_file(name))

    def public_texts(self, name: str) -> list[str]:
        """Return the texts of a public set, "transfer" or "test"."""
        return public_texts(self.folder, self.config, name)

    def texts(self, name: str) -> list[str]:
        """Return the texts of "private" or "own-test", or of a public set."""
        if name in PUBLIC_SETS:
            return self.public_texts(name)
        texts: list[str] = self.private_rows("test" if name == "own-test" else name).get("text", [])
        return texts

    def check_public_set(
        self, name: str, public_id: str, rows: RowRange | None = None
    ) -> list[str]:
        """Return the texts of a public set that the server asks about.

        Args:
            name: "transfer" or "test".
            public_id: the server's fingerprint of the set.
            rows: the slice that it asks for. None: all.
        Raises:
            ReleaseError: the server has another set, or asks for rows that are not there.
        """
        texts = self.public_texts(name)
        local_id = public_fingerprint(self.folder, self.config, name)
        if local_id != public_id:
            raise rejected("transfer_id", public_id, f"equal {local_id!r}, this party's {name} set")
        if rows is not None and not 0 <= rows[0] < rows[1] <= len(texts):
            raise rejected("rows", rows, f"lie in 0..{len(texts)}")
        return texts

    def _private_file(self, name: str) -> Path:
        path = self.folder / f"{name}.jsonl"
        if not path.is_file():
            raise DataError(
                expected("party data", path.name, "exist", f"putting it into {self.config.name}")
            )
        return path


def newest_party(folder: Path) -> Party:
    """Return the party whose folder this is, with the last teacher that it has had."""
    party = open_party(folder)
    return party if party.config.rounds is None else party.at_round(party.config.rounds.count)


def open_party(folder: Path) -> Party:
    """Return the party whose folder this is."""
    return Party(folder, read_party_config(folder))
