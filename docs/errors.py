"""Writes ``docs/errors.md``: every family of errors, with a message that it really gives."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Callable
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from clients.gate import word_release_cost
from fedkd import errors
from fedkd.audit.claimed_epsilon import EpsilonBounds
from fedkd.audit.run import AuditResult, check_no_violations
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import ColumnNames
from fedkd.deploy.settings import read_client_settings
from fedkd.models.serialization import read_metadata
from fedkd.privacy.laplace_threshold import event
from fedkd.privacy.ledger import read_ledger
from fedkd.privacy.policy import merge_policies
from fedkd.protocol.release import PrivacyCost, Release, check_release
from fedkd.run_directory import lock_run_directory
from fedkd.scenario.load import parse_scenario
from fedkd.scenario.privacy import PrivacyPolicy
from server.requests import require_quorum

PAGE = Path(__file__).with_name("errors.md")
HEAD = """# Errors

A mistake that you can mend is one message: what was expected, what was found, and what to try.
The command line then ends with status 2 and shows no traceback. In Python each family is a class in
`fedkd.errors`, and all are a `FedkdError`. Anything else, with a traceback, is a fault of fedkd:
please report it.

The messages below are real ones.
"""
PROCESS = re.compile(r"process \d+: .*?(?=\. Try)")


@dataclass(frozen=True)
class Family:
    """One class of errors.

    Attributes:
        kind: the class.
        provoke: does what raises one, in an empty folder.
        why: when one meets it.
        remedy: what to do about it.
    """

    kind: type[errors.FedkdError]
    provoke: Callable[[], object]
    why: str
    remedy: str


def render() -> str:
    """Return the whole page."""
    return "\n".join([HEAD, *map(_section, FAMILIES)])


def _section(family: Family) -> str:
    meaning = str(family.kind.__doc__).strip()
    return (
        f"## {family.kind.__name__}\n\n{meaning}\n\n```text\n{_message(family)}\n```\n\n"
        f"**When.** {family.why}\n\n**What to do.** {family.remedy}\n"
    )


def _message(family: Family) -> str:
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        try:
            family.provoke()
        except family.kind as error:
            return PROCESS.sub("process 4711: fedkd run mine.toml", str(error))
    raise AssertionError(f"nothing raised {family.kind.__name__}")


def _misspell_a_key() -> None:
    table: dict[str, object] = {"name": "mine", "data": {"source": "reviews.csv"}}
    table |= {"clients": {"count": 4}, "method": [{"name": "knot"}]}
    parse_scenario(table | {"run": {"backnd": "ray"}})


def _name_a_missing_column() -> None:
    Path("reviews.csv").write_text("review,stars\nfine,4\n", encoding="utf-8")
    read_table(Path("reviews.csv"), "reviews.csv", ColumnNames("text", "stars", None))


def _change_a_ledger() -> None:
    Path("ledger.jsonl").write_text('{"number": 0, "client": "food"}\n', encoding="utf-8")
    read_ledger(Path("ledger.jsonl"))


def _run_twice() -> None:
    with lock_run_directory(Path("0")), lock_run_directory(Path("0")):
        pass


def _spend_too_much() -> None:
    words = PrivacyCost("laplace-threshold", event=event(2.0, 1e-6).to_dict())
    word_release_cost(words, (), PrivacyPolicy(vocabulary_epsilon=1.0), repeated=False)


def _answer_with_no_distribution() -> None:
    release = Release(
        "probabilities", {"probs": np.ones((2, 3), np.float32)}, "set", "labels", (0, 2)
    )
    asked = {"transfer_id": "set", "label_id": "labels", "row_range": (0, 2), "num_classes": 3}
    check_release(release, kind="probabilities", **asked)


def _break_a_promise() -> None:
    bounds = {"food": EpsilonBounds(lower=4.1, upper=3.0)}
    check_no_violations([AuditResult(0, False, {}, {}, {}, {}, {}, bounds, ())])


FAMILIES = (
    Family(
        errors.ScenarioError,
        _misspell_a_key,
        "A key is misspelt, has a value that cannot be, or does not go together with another one.",
        "Change the key that the message names; [every key](scenario.md) with its default. "
        "`fedkd check FILE` finds such mistakes before anything runs.",
    ),
    Family(
        errors.DataError,
        _name_a_missing_column,
        "A file is missing or damaged, a column has another name, a row has no label.",
        'Name the column under `[data]`, or mend the file. `on_bad_rows = "drop"` leaves out rows '
        "that cannot be used, and counts them.",
    ),
    Family(
        errors.ModelError,
        lambda: read_metadata(Path("students/knot")),
        "A folder is no model, an encoder is not on this machine, a package is missing.",
        "Check the path. Without a network, name a folder on the disk, not a model on the hub.",
    ),
    Family(
        errors.PolicyError,
        lambda: merge_policies(
            PrivacyPolicy(allowed_mechanisms=("none", "dp-sgd")),
            PrivacyPolicy.model_validate({"mechanism": {"name": "laplace"}}),
        ),
        "A scenario asks a client for more than its `policy.toml` lets out.",
        "Ask for less, or talk to the client's operator, who alone can change "
        "[the policy](privacy.md#the-clients-policy).",
    ),
    Family(
        errors.BudgetError,
        _spend_too_much,
        "The next release would cost more than the client's cap, over all that it has let out.",
        "The run goes on without this client if a quorum is left. Plan with `fedkd check`, which "
        "forecasts the price: fewer transfer rows, a cheaper mechanism, or a larger `epsilon`.",
    ),
    Family(
        errors.LedgerError,
        _change_a_ledger,
        "A line of a ledger was changed, cut off or exchanged, or server and client disagree.",
        "Put back the ledger from a backup. Lost for good: `fedkd deploy new-budget`, "
        "[with a reason](privacy.md#one-budget-a-client).",
    ),
    Family(
        errors.QuorumError,
        lambda: require_quorum("train", 2, 3),
        "Clients were away, refused, or sent answers that were rejected.",
        "`events.jsonl` in the folder of the results says what each of them did. The same command "
        "asks again those that are missing, and goes on.",
    ),
    Family(
        errors.ReleaseError,
        _answer_with_no_distribution,
        "The other side sent something else than it was asked for. It is a line in "
        "`events.jsonl`, and ends no run while there is a quorum.",
        "Nothing on this side. The client's operator checks that it has the same fedkd and data.",
    ),
    Family(
        errors.EngineError,
        _run_twice,
        "Two commands work in one folder, or Ray does not start.",
        "Wait for the other one, or run with `--backend inline`.",
    ),
    Family(
        errors.DeployError,
        lambda: read_client_settings(Path("made/clients/food")),
        "A file of a deployment is missing, a certificate has ended, a port is taken.",
        "Look the message up in [this table](deploy.md#when-something-goes-wrong).",
    ),
    Family(
        errors.AuditError,
        _break_a_promise,
        "`fedkd audit` ends with it after all results are written.",
        "Do not rely on the guarantee. Report it: a mechanism or its accounting is wrong.",
    ),
)
