"""Generate the error reference, ``docs/errors.md``, by raising one error of each class.

That page is the only snapshot of error wording. Other generated pages must not quote errors.
"""

import re
import tempfile
from collections.abc import Callable
from contextlib import chdir
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd import errors
from fedkd.app.audit.membership import EpsilonBounds
from fedkd.app.audit.run import AuditResult, check_no_violations
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import ColumnNames
from fedkd.federation.deployment_settings import read_client_settings
from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.policy import merge_policies
from fedkd.federation.privacy.remaining import check_unmasked_epsilon
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases.predictions import Probabilities
from fedkd.federation.run_directory import lock_run_directory
from fedkd.models.serialization import read_metadata
from server.requests import require_quorum

PAGE = Path(__file__).with_name("errors.md")
INTRO = """# Errors

Problems that you can fix raise a subclass of `fedkd.errors.FedkdError`. The CLI prints the message
without a traceback and exits with status 2. If it does print a traceback, please report a bug.
Library functions such as `knot_loss` raise `ValueError` for invalid arguments.

Functions such as `distill` and `predict` warn with `fedkd.FedkdWarning`, a `RuntimeWarning` that
has a `code`. Silence it with `warnings.simplefilter("ignore", fedkd.FedkdWarning)`. Runs and plans
list theirs in `warnings`, apart from the `notes` that need no action.

Messages may be reworded, so programs should use these attributes, which are `None` if not set:

| Attribute | Description |
|---|---|
| `key` | The offending scenario key, argument, option or message field. |
| `value` | The offending value. |
| `code` | A stable identifier, such as `unknown_key`. |
| `hint` | Advice on fixing the problem. |
| `suggestion` | The key or value that was probably intended. |
| `file`, `line` | The location of the problem. |

If an exception reports several problems, `error.flatten()` returns them individually.
"""
# The lock holder's process ID and command line vary between runs.
PROCESS = re.compile(r"process \d+: .*", re.DOTALL)


@dataclass(frozen=True)
class ErrorExample:
    """The documentation of one error class.

    Attributes:
        error_type: Exception class.
        trigger: Function that raises the error when called in an empty directory.
        causes: Typical causes.
        fix: Recommended action.
    """

    error_type: type[errors.FedkdError]
    trigger: Callable[[], object]
    causes: str
    fix: str


def render() -> str:
    """Return the page as Markdown."""
    return "\n".join([INTRO, *map(_section, EXAMPLES)])


def _section(example: ErrorExample) -> str:
    summary = str(example.error_type.__doc__).strip()
    return (
        f"## {example.error_type.__name__}\n\n{summary}\n\n```text\n{_message(example)}\n```\n\n"
        f"**Common causes:** {example.causes}\n\n**How to fix it:** {example.fix}\n"
    )


def _message(example: ErrorExample) -> str:
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        try:
            example.trigger()
        except example.error_type as error:
            error.message = PROCESS.sub("process 4711: fedkd run mine.toml.", error.message)
            return str(error)
    raise AssertionError(f"The example did not raise {example.error_type.__name__}.")


def _parse_unknown_key() -> None:
    table: dict[str, object] = {"name": "mine", "data": {"source": "reviews.csv"}}
    table |= {"clients": {"count": 4}, "method": [{"name": "knot"}]}
    parse_scenario(table | {"run": {"backnd": "ray"}})


def _read_missing_column() -> None:
    Path("reviews.csv").write_text("review,stars\nfine,4\n", encoding="utf-8")
    read_table(Path("reviews.csv"), "reviews.csv", ColumnNames("text", "stars", None))


def _read_tampered_ledger() -> None:
    Path("ledger.jsonl").write_text('{"number": 0, "client": "food"}\n', encoding="utf-8")
    read_ledger(Path("ledger.jsonl"))


def _lock_twice() -> None:
    with lock_run_directory(Path("0")), lock_run_directory(Path("0")):
        pass


def _exceed_budget() -> None:
    event = PrivacyEvent("gaussian", 1.39, num_honest=4)
    check_unmasked_epsilon((), [event], PrivacyPolicy(max_unmasked_epsilon=3.0))


def _release_unnormalized_probs() -> None:
    release = Release(
        "probabilities", {"probs": np.ones((2, 3), np.float32)}, "set", "labels", (0, 2)
    )
    Probabilities(num_classes=3).check(release, "set", "labels", (0, 2))


def _violate_guarantee() -> None:
    bounds = {"food": EpsilonBounds(lower=4.1, upper=3.0)}
    check_no_violations([AuditResult(0, False, {}, {}, {}, {}, bounds, ())])


EXAMPLES = (
    ErrorExample(
        errors.ScenarioError,
        _parse_unknown_key,
        "A misspelled key, an out-of-range value or incompatible settings.",
        "Look up the key in the [configuration reference](scenario.md). `fedkd check FILE` "
        "validates a scenario without running it.",
    ),
    ErrorExample(
        errors.DataError,
        _read_missing_column,
        "A missing or corrupt file, a wrong column name or an unlabeled sample.",
        'Set the column names in `[data]` or repair the file. `on_bad_rows = "drop"` skips '
        "malformed rows and reports their number.",
    ),
    ErrorExample(
        errors.ModelError,
        lambda: read_metadata(Path("students/knot")),
        "A wrong model path, an encoder that is not downloaded or a missing optional dependency.",
        "Check the path. When offline, use a local directory instead of a Hugging Face Hub ID.",
    ),
    ErrorExample(
        errors.PolicyError,
        lambda: merge_policies(
            PrivacyPolicy(allowed_mechanisms=("none", "dp-sgd")),
            PrivacyPolicy.model_validate({"mechanism": {"name": "pate"}}),
        ),
        "The scenario requests something that a client's `policy.toml` does not allow.",
        "Change the scenario, or ask the client's operator to change the "
        "[privacy policy](site.md#client-policy).",
    ),
    ErrorExample(
        errors.BudgetError,
        _exceed_budget,
        "The next release would push the client's cumulative privacy cost over its budget.",
        "Use a smaller transfer set, another mechanism or a larger `epsilon`. `fedkd check` "
        "estimates the cost. The run continues without this client if the quorum is still met.",
    ),
    ErrorExample(
        errors.LedgerError,
        _read_tampered_ledger,
        "A ledger was edited, truncated or replaced.",
        "Restore it from a backup. If that is impossible, start a new "
        "[privacy budget](privacy.md#budgets-across-runs) with "
        "`fedkd deploy refresh --new-budget`.",
    ),
    ErrorExample(
        errors.QuorumError,
        lambda: require_quorum("train", 2, 3),
        "Clients were offline, refused a request or sent invalid replies.",
        "Find the failures in the run's `events.jsonl`, then repeat the command. It only "
        "requests the missing replies.",
    ),
    ErrorExample(
        errors.ReleaseError,
        _release_unnormalized_probs,
        "A message has unexpected fields, shapes or values. The server logs invalid replies in "
        "`events.jsonl` and continues if the quorum is still met.",
        "Check that both sides use the same fedkd version and public data.",
    ),
    ErrorExample(
        errors.EngineError,
        _lock_twice,
        "Another process is using the run directory, or Ray failed to start.",
        "Wait for the other process to finish. To avoid Ray, use `--backend inline`.",
    ),
    ErrorExample(
        errors.DeployError,
        lambda: read_client_settings(Path("made/clients/food")),
        "A missing deployment file, an expired certificate or a port that is in use.",
        "See [deployment troubleshooting](operations.md#troubleshooting).",
    ),
    ErrorExample(
        errors.AuditError,
        _violate_guarantee,
        "A bug in a privacy mechanism or accountant. `fedkd audit` saves its results first.",
        "Do not rely on the guarantee. Report the problem as described in `SECURITY.md`.",
    ),
)
