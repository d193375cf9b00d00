"""``fedkd push``: upload a student and its model card to the Hugging Face Hub."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedkd.app.cli.arguments import MethodName, StudentPath
from fedkd.errors import FedkdError, ModelError

if TYPE_CHECKING:
    from huggingface_hub import ModelCard

HUB_PREFIX = "hub:"
_MAX_NAMES = 5


def push(
    run_folder: StudentPath,
    target: Annotated[str, typer.Argument(metavar="hub:OWNER/NAME", help="Hub repository.")],
    method: MethodName = None,
    public: Annotated[bool, typer.Option(help="Make a new repository public.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only list the files.")] = False,
) -> None:
    """Upload a student to the Hugging Face Hub. The repository is private by default."""
    from fedkd.app.experiment.integrity import report_corruption
    from fedkd.app.experiment.results import find_student_dir

    if not re.fullmatch(rf"{HUB_PREFIX}[\w.-]+/[\w.-]+", target):
        raise FedkdError("$key must be hub:OWNER/NAME, but got $value.", key="target", value=target)
    name = target.removeprefix(HUB_PREFIX)
    with report_corruption(run_folder):
        student = find_student_dir(run_folder, method)
    card = _read_card(student)
    files = _files(student)
    typer.echo(f"{'Would upload' if dry_run else 'Uploading'} to {name} on the Hugging Face Hub:")
    for file, path in files.items():
        typer.echo(f"{path.stat().st_size:>13,}  {file}")
    typer.echo(f"{sum(path.stat().st_size for path in files.values()):>13,}  bytes in total")
    if card.data.get("license") in (None, "unknown"):
        typer.echo(f"warning  No license is set. Add one to {student / 'README.md'}.", err=True)
    config = (student / "fedkd.json").read_text(encoding="utf-8")
    for local_path in re.findall(r'"((?:/|~|[A-Z]:\\)[^"]+)"', config):
        typer.echo(f"warning  fedkd.json refers to {local_path}, which is not uploaded.", err=True)
    if warning := _privacy_warning(card):
        typer.echo(f"warning  {warning}", err=True)
    if not dry_run:
        typer.echo(f"model    {_upload(files, name, private=not public)}")


def _read_card(student: Path) -> ModelCard:
    """Read a student's model card. Raise :class:`ModelError` for any other model.

    Teacher directories have the same layout but must never be uploaded. Only a student's card has
    both a Training and a Privacy section.
    """
    from huggingface_hub import ModelCard

    file = student / "README.md"
    card = ModelCard(file.read_text("utf-8") if file.is_file() else "", ignore_metadata_errors=True)
    if not {"## Training", "## Privacy"} <= set(card.text.splitlines()):
        message = "$value is not a student with a complete model card."
        hint = "Run `fedkd report` on the run, then pass its student directory."
        raise ModelError(message, key="RUN", value=str(student), hint=hint)
    return card


def _privacy_warning(card: ModelCard) -> str | None:
    """Return a warning unless the card's metadata states a guarantee that covers every client."""
    from fedkd.app.report.export.model_cards import DISCLOSED_KEY, PRIVACY_KEY

    privacy = card.data.get(PRIVACY_KEY)
    if not isinstance(privacy, dict):
        privacy = {}
    if unprotected := privacy.get("unprotected_clients"):
        names = ", ".join(unprotected[:_MAX_NAMES])
        if len(unprotected) > _MAX_NAMES:
            names += ", …"
        return (
            f"No differential privacy guarantee covers {names}, so the student may leak their "
            "private data. Run `fedkd audit` to estimate the leakage."
        )
    if privacy.get("epsilon") is None:
        return (
            f"The model card has no `{PRIVACY_KEY}` metadata, so assume that the student may leak "
            "private data. Run `fedkd report` on the run to add it from the privacy ledger."
        )
    if count := card.data.get(DISCLOSED_KEY):
        return (
            f"Differential privacy does not cover the {count} training samples that were treated "
            "as public, so the student may leak them."
        )
    return None


def _files(student: Path) -> dict[str, Path]:
    """Map repository paths to the files to upload, excluding hidden files and run artifacts."""
    from fedkd.models.serialization import RUN_ARTIFACTS

    files = {file.relative_to(student): file for file in sorted(student.rglob("*"))}
    return {
        name.as_posix(): file
        for name, file in files.items()
        if file.is_file()
        and name.as_posix() not in RUN_ARTIFACTS
        and not any(part.startswith(".") for part in name.parts)
    }


def _upload(files: dict[str, Path], name: str, *, private: bool) -> str:
    """Upload the files in one commit and return the repository URL."""
    import httpx
    from huggingface_hub import CommitOperationAdd, HfApi
    from huggingface_hub.errors import HfHubHTTPError, LocalTokenNotFoundError, OfflineModeIsEnabled

    api = HfApi(library_name="fedkd")
    operations = [CommitOperationAdd(file, path) for file, path in files.items()]
    try:
        url = api.create_repo(name, private=private, exist_ok=True)
        if private and not api.model_info(name).private:
            message = "The repository $value already exists and is public."
            hint = "Pass --public or another name."
            raise FedkdError(message, key="hub", value=name, code="public_repository", hint=hint)
        api.create_commit(name, operations, commit_message="Student distilled by fedkd")
    except (HfHubHTTPError, LocalTokenNotFoundError) as error:
        message = f"The Hub rejected the upload to $value ({str(error).strip().splitlines()[0]})."
        hint = "Run `hf auth login` with a token that has write access."
        raise FedkdError(message, key="hub", value=name, hint=hint) from error
    except (httpx.HTTPError, OfflineModeIsEnabled) as error:
        message = f"Cannot reach the Hugging Face Hub at $value ({error})."
        hint = "Check the network connection, or use --dry-run."
        raise FedkdError(message, key="hub", value=api.endpoint, hint=hint) from error
    return str(url)
