"""A federation of five clients, four of which have pretrained teachers.

The teachers are a saved fedkd model, a Transformers model with different class names, two
functions, of which one abstains on some texts, and a bag-of-words model trained during the run.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.csv as pc

from fedkd._utils.files import read_json
from fedkd.app.deploy.job_creation import create_job
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.federation.privacy.ledger_comparison import LedgerComparison, compare_ledgers
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.bow.model import BagOfWords
from fedkd.models.determinism import single_thread
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer
from tests.app.deploy.federation import enroll
from tests.app.deploy.jobs import run_job
from tests.end_to_end.deployment import Deployment

LABELS = ("neg", "pos")


@dataclass(frozen=True)
class FiveClients:
    """Datasets, teachers and scenario of the federation.

    Attributes:
        folder: Directory for the datasets and teachers.
        transfer: Size of the transfer set.
    """

    folder: Path
    transfer: int

    def write(
        self,
        texts: Sequence[str],
        label: Sequence[int],
        num_pretrain: int,
        num_train: int,
        epochs: int,
    ) -> None:
        """Write the datasets, and teachers pretrained on a disjoint set of samples.

        Args:
            texts: Pretraining, training and test texts, in that order.
            label: Class index of each text.
            num_pretrain: Number of pretraining samples.
            num_train: Number of training samples.
            epochs: Pretraining epochs of the Transformers model.
        """
        names = np.array(LABELS, object)[list(label)]
        for name, part in (
            ("train", slice(num_pretrain, num_pretrain + num_train)),
            ("test", slice(num_pretrain + num_train, None)),
        ):
            table = pa.table({"text": texts[part], "label": names[part]})
            pc.write_csv(table, self.folder / f"{name}.csv")
        pretrain = list(texts[:num_pretrain]), np.array(label[:num_pretrain], np.int64)
        bow = BagOfWords().build(2, seed=0, public_inputs=pretrain[0], fit_inputs=pretrain[0])
        trainer.fit(
            bow, pretrain[0], trainer.hard_label_loss(pretrain[1]), BagOfWords(epochs=2), seed=0
        )
        bow.save(self.folder / "bow", ("0", "1"))
        model = Transformer(
            num_layers=1, hidden_size=64, epochs=epochs, max_length=48, learning_rate=1e-3
        )
        with single_thread():
            bert = model.build(2, seed=0, public_inputs=pretrain[0], fit_inputs=pretrain[0])
            trainer.fit(bert, pretrain[0], trainer.hard_label_loss(pretrain[1]), model, seed=0)
        bert.save(self.folder / "bert", ("BAD", "GOOD"))
        (self.folder / "bert" / "fedkd.json").unlink()  # Mimic a third-party checkpoint.

    def scenario(self, backend: str) -> Scenario:
        """Return the scenario for a backend. Only ``run`` depends on the backend."""
        teachers: list[dict[str, Any]] = [
            {"name": str(self.folder / "bow"), "label_map": {"0": "neg", "1": "pos"}},
            {"name": str(self.folder / "bert"), "label_map": {"BAD": "neg", "GOOD": "pos"}},
            {"model": "callable", "function": "tests.custom_teacher:guess_some_sentiments"},
            {"model": "callable", "function": "tests.custom_teacher:guess_sentiment"},
        ]
        override = [{"clients": [i], "model": "frozen"} | table for i, table in enumerate(teachers)]
        files = {name: str(self.folder / f"{name}.csv") for name in ("train", "test")}
        return parse_scenario(
            {
                "name": "pretrained-teachers",
                "data": {
                    "source": files,
                    "transfer": {"from": "train", "max_samples": self.transfer, "num_augmented": 0},
                },
                "clients": {"count": 5, "partition": {"by": "iid"}},
                "teacher": {"model": "bow", "override": override},
                "student": {"model": "bow"},
                "method": [{"name": "cross-entropy"}],
                "algorithm": {"bounded": True},  # A job must state it.
                "run": {"output_dir": str(self.folder / backend), "backend": backend},
            }
        )

    def run_deployed(self, inline: RunDirectory) -> tuple[RunDirectory, LedgerComparison]:
        """Deploy an inline run's data in-process; return the run and its ledger comparison."""
        names = tuple(read_json(inline.root / "federation.json")["clients"])
        root, scenario = self.folder / "deployment", self.scenario("inline")
        server, *clients = enroll(root, names)
        Deployment(server, clients).imitate(scenario, inline)
        run = run_job(root, create_job(server, scenario))
        return run, compare_ledgers(run.root, [folder / "state" for folder in clients])
