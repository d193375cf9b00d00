"""What every client is: a folder of its own, with its configuration, policy and private rows."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from fedkd._utils.files import count_rows, hash_directory, hash_file, read_rows
from fedkd._utils.seeds import derive_seed, teacher_seed
from fedkd.errors import DataError, expected, rejected
from fedkd.models import is_pretrained
from fedkd.privacy.keystream import NoiseKey, NoiseStream, load_noise_secret
from fedkd.privacy.mechanisms.base import TeacherSetup
from fedkd.privacy.policy import permissive_policy, read_policy
from fedkd.privacy.statistics import statistic_events
from fedkd.protocol.client_config import ClientConfig, read_client_config
from fedkd.protocol.messages import Fields, Metrics, Scalar
from fedkd.protocol.receipts import EntrySigner, receipt_signer
from fedkd.protocol.release import RowRange, fingerprint
from fedkd.run_directory import ROUNDS_DIR, run_name
from fedkd.scenario.privacy import PrivacyPolicy

from .public_sets import PUBLIC_SETS, public_fingerprint, public_texts, store_text_chunk


@dataclass(frozen=True)
class Client:
    """A data holder. Everything under ``folder`` is its own and stays there.

    Attributes:
        folder: see above.
        config: what it has agreed to.
        round: the round from whose beginning its teacher is; 0 for one that knows no digest.
    """

    folder: Path
    config: ClientConfig
    round: int = 0

    @property
    def round_dir(self) -> Path:
        """Where the teacher of this round lies."""
        return self.folder / ROUNDS_DIR / str(self.round) if self.round else self.folder

    def at_round(self, number: int) -> Client:
        """Return the client with the newest teacher that it has had up to a round.

        Those of later rounds were made from the first, and do not outlive it.
        """
        if not (self.folder / "teacher.json").is_file():
            return replace(self, round=0)
        most = 0 if self.config.rounds is None else self.config.rounds.count - 1
        rounds = (replace(self, round=earlier) for earlier in range(min(number, most), 0, -1))
        trained = (client for client in rounds if (client.round_dir / "teacher.json").is_file())
        return next(trained, replace(self, round=0))

    @property
    def last_trained(self) -> Client:
        """The client with the teacher that last read private rows: what follows costs nothing."""
        rounds = self.config.rounds
        learns = rounds is not None and rounds.private_training == "every-round"
        return self if learns else replace(self, round=0)

    @property
    def root(self) -> Path:
        """Where ledger, budget, their lock and the noise key lie: one folder for all runs.

        In a simulation every run has clients of its own, and this is the client's folder there.
        """
        return self.folder.resolve().parents[1] if self.config.deployed else self.folder

    @property
    def cache_dir(self) -> Path:
        """Where embeddings and answers wait for the client's later runs; nobody else reads them."""
        return self.root / "cache"

    @property
    def run_name(self) -> str | None:
        """Configuration and seed, by which a deployed client's ledger tells its runs apart."""
        return run_name(self.folder) if self.config.deployed else None

    @property
    def sign_entry(self) -> EntrySigner | None:
        """What signs the lines of a deployed client's ledger."""
        return receipt_signer(self.folder, self.root) if self.config.deployed else None

    @property
    def label_id(self) -> str:
        """Fingerprint of the label list."""
        return fingerprint(self.config.class_names)

    @property
    def policy(self) -> PrivacyPolicy:
        """The client's policy; everything is allowed where it has written none."""
        return read_policy(self.folder) or permissive_policy()

    @property
    def num_samples(self) -> int:
        """How many private rows there are."""
        return count_rows(self._private_file("private"))

    @property
    def data_hash(self) -> str:
        """Digest of the private rows."""
        return hash_file(self._private_file("private"))

    @property
    def num_teacher_samples(self) -> int | None:
        """Rows that the teacher was trained on; None where one that existed before does not say."""
        if not is_pretrained(self.config.teacher.model):
            return self.num_samples
        size: int | None = self.config.teacher.settings.get("num_train_samples")
        return size

    @property
    def noise_key(self) -> NoiseKey:
        """What the client's protective noise is drawn from; no two rounds share any."""
        secret = load_noise_secret(self.root) if self.config.deployed else b""
        seed, name = self.config.seed, self.config.name
        return NoiseKey(
            derive_seed(seed, name, self.round, "noise") if self.round else seed, name, secret
        )

    @property
    def tracks_noise_origins(self) -> bool:
        """Whether the ledger tells noises apart; a simulation's first round has one teacher."""
        return self.config.deployed or self.round > 0

    def get_noise_origin(self, stream: NoiseStream) -> str:
        """Return what the ledger calls noise by, "" where it does not."""
        return stream.name if self.tracks_noise_origins else ""

    @property
    def teacher_hash(self) -> str:
        """Digest of the teacher as it lies in the folder, and of its settings."""
        files = hash_directory(self.round_dir, "teacher")
        return hashlib.sha256(repr((self.config.teacher.settings, files)).encode()).hexdigest()

    @property
    def teacher_setup(self) -> TeacherSetup:
        """What a mechanism needs that trains the teacher itself."""
        policy, rounds = self.policy, self.config.rounds
        return TeacherSetup(
            folder=self.round_dir,
            model=self.config.teacher,
            class_names=self.config.class_names,
            seed=teacher_seed(self.config.seed, self.config.name),
            noise_key=self.noise_key,
            epsilon=policy.epsilon,
            delta=policy.delta,
            other_events=statistic_events(policy) if self.config.density_ratios else (),
            cache_dir=self.cache_dir,
            num_trainings=1 if rounds is None else rounds.num_trainings,
        )

    @property
    def public_folder(self) -> Path:
        """Where the public texts lie."""
        return (self.folder / self.config.public_dir).resolve()

    def describe(self) -> dict[str, Scalar]:
        """Return what the server needs to know before it asks; no rows where nobody knows them."""
        return {
            "client": self.config.name,
            "num_samples": self.num_teacher_samples or 0,
            "label_id": self.label_id,
            "teacher": self.config.teacher.model,
        }

    def receive_texts(self, fields: Fields) -> Metrics:
        """Store a block of public texts; see :func:`clients.public_sets.store_text_chunk`."""
        return {"num_samples": store_text_chunk(self.folder, self.config, fields)}

    def load_private_data(self, name: str) -> dict[str, list[Any]]:
        """Return the client's own rows by column, "private" or "test"; for its own handlers.

        A client may have no test rows, but must have the file of private ones.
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
        texts: list[str] = self.load_private_data("test" if name == "own-test" else name).get(
            "text", []
        )
        return texts

    def check_public_set(
        self, name: str, public_id: str, row_range: RowRange | None = None
    ) -> list[str]:
        """Return the texts of a public set that the server asks about.

        Args:
            name: "transfer" or "test".
            public_id: the server's fingerprint of the set.
            row_range: the slice that it asks for. None: all.
        Raises:
            ReleaseError: the server has another set, or asks for rows that are not there.
        """
        texts = self.public_texts(name)
        local_id = public_fingerprint(self.folder, self.config, name)
        if local_id != public_id:
            raise rejected(
                "transfer_id", public_id, f"equal {local_id!r}, this client's {name} set"
            )
        if row_range is not None and not 0 <= row_range[0] < row_range[1] <= len(texts):
            raise rejected("rows", row_range, f"lie in 0..{len(texts)}")
        return texts

    def _private_file(self, name: str) -> Path:
        path = self.folder / f"{name}.jsonl"
        if not path.is_file():
            raise DataError(
                expected("client data", path.name, "exist", f"putting it into {self.config.name}")
            )
        return path


def load_latest_client(folder: Path) -> Client:
    """Return the client whose folder this is, with the last teacher that it has had."""
    client = load_client(folder)
    return client if client.config.rounds is None else client.at_round(client.config.rounds.count)


def load_client(folder: Path) -> Client:
    """Return the client whose folder this is."""
    return Client(folder, read_client_config(folder))
