"""Five clients of which four have their teachers already, on every engine.

An ONNX export of a scikit-learn pipeline, a folder of transformers with other label names, a
parquet of answers, a language model that reads four private examples of each label, and a bag of
words that is trained here.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.csv as pc
import pyarrow.parquet as pq
from skl2onnx import to_onnx
from skl2onnx.common.data_types import StringTensorType
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline

from fedkd._utils.files import read_json
from fedkd.deploy.submit import run_remote
from fedkd.models.determinism import single_thread
from fedkd.models.hf.transformer import Transformer
from fedkd.privacy.ledger_comparison import LedgerComparison, compare_ledgers
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import parse_scenario
from fedkd.training import trainer
from tests.system.deployment import deployed

LABELS = ("neg", "pos")


@dataclass(frozen=True)
class FiveClients:
    """The five clients' files in a folder.

    Attributes:
        folder: holds rows and teachers.
        language_model: folder, GGUF file or name on the hub of the fourth client's.
        transfer: number of public rows.
    """

    folder: Path
    language_model: str
    transfer: int

    def write(
        self, texts: Sequence[str], label: Sequence[int], outside: int, private: int, epochs: int
    ) -> None:
        """Write the clients' rows, and teachers that others have trained on rows of their own.

        Args:
            texts: all rows.
            label: number of each one's label.
            outside: the first so many rows are those that others trained on.
            private: the next so many are the clients'; the rest is for testing.
            epochs: how long the classifier of transformers was trained.
        """
        names = np.array(LABELS, object)[list(label)]
        for name, part in (
            ("train", slice(outside, outside + private)),
            ("test", slice(outside + private, None)),
        ):
            table = pa.table({"text": texts[part], "label": names[part]})
            pc.write_csv(table, self.folder / f"{name}.csv")
        others = list(texts[:outside]), np.array(label[:outside], np.int64)
        words = make_pipeline(TfidfVectorizer(), LogisticRegression(C=10)).fit(*others)
        kinds = [("text", StringTensorType([None, 1]))]
        options = {TfidfVectorizer: {"locale": "C"}}  # en_US is not on every machine
        export = to_onnx(words, initial_types=kinds, options=options)
        (self.folder / "pipeline.onnx").write_bytes(export.SerializeToString())
        letters = TfidfVectorizer(analyzer="char_wb", ngram_range=(2, 5))
        letters = make_pipeline(letters, LogisticRegression(C=10)).fit(*others)
        known = [text for row, text in enumerate(texts[outside:]) if row % 10]  # not every text
        columns = dict(zip(LABELS, letters.predict_proba(known).T, strict=True))
        pq.write_table(pa.table({"text": known} | columns), self.folder / "answers.parquet")
        model = Transformer(
            num_layers=1, hidden_size=64, epochs=epochs, max_length=48, learning_rate=1e-3
        )
        with single_thread():
            bert = model.build(2, seed=0, public_texts=others[0], fit_texts=others[0])
            trainer.fit(bert, others[0], trainer.hard_label_loss(others[1]), model, seed=0)
        bert.save(self.folder / "bert", ("BAD", "GOOD"))
        (self.folder / "bert" / "fedkd.json").unlink()  # as anybody's folder of transformers

    def scenario(self, backend: str) -> Scenario:
        """Return the one scenario of all engines; only ``run`` differs, which alters no result."""
        teachers: list[dict[str, Any]] = [
            {"name": str(self.folder / "pipeline.onnx"), "label_map": {"0": "neg", "1": "pos"}},
            {"name": str(self.folder / "bert"), "label_map": {"BAD": "neg", "GOOD": "pos"}},
            {"model": "predictions", "path": str(self.folder / "answers.parquet")},
            {
                **{"model": "prompt", "name": self.language_model, "shots_per_class": 4},
                **{"instruction": "", "template": "Review: {text}\nSentiment:"},
                "verbalizer": {"neg": "negative", "pos": "positive"},
            },
        ]
        override = [{"clients": [i], "model": "frozen"} | table for i, table in enumerate(teachers)]
        files = {name: str(self.folder / f"{name}.csv") for name in ("train", "test")}
        return parse_scenario(
            {
                "name": "finished-teachers",
                "data": {"source": files, "transfer": {"max_samples": self.transfer}},
                "clients": {"count": 5, "partition": {"by": "iid"}},
                "teacher": {"model": "bow", "override": override},
                "student": {"model": "bow"},
                "method": [{"name": "cross-entropy"}],
                "run": {"output_dir": str(self.folder / backend), "backend": backend},
            }
        )

    def run_on_machines(self, inline: RunDirectory) -> tuple[RunDirectory, LedgerComparison]:
        """Run it on loopback, with the private rows of an inline run; return run and ledgers."""
        names = tuple(read_json(inline.root / "federation.json")["clients"])
        with deployed(self.folder, self.scenario("inline"), inline, names) as here:
            (done,) = run_remote(here.scenario, here.address, here.ca, here.token)
            run = RunDirectory(here.server / Path(done.folder))
            return run, compare_ledgers(run.root, [here.client(name) / "state" for name in names])
