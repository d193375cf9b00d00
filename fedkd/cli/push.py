"""``fedkd push``: a student with its model card onto the Hugging Face hub."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedkd.errors import FedkdError, ModelError, expected

if TYPE_CHECKING:
    from huggingface_hub import ModelCard

HUB_PREFIX = "hub:"


def push(
    run_folder: Annotated[Path, typer.Argument(metavar="STUDENT", help="student or run folder")],
    target: Annotated[str, typer.Argument(metavar="hub:OWNER/NAME", help="model on the hub")],
    method: Annotated[str | None, typer.Option(help="method label; the first when absent")] = None,
    public: Annotated[bool, typer.Option(help="a new model is open to everybody")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="only list what would leave")] = False,
) -> None:
    """Publish a student on the Hugging Face hub, privately unless told otherwise."""
    from fedkd.experiment.integrity import report_corruption
    from fedkd.experiment.results import find_student_dir

    name = _hub_name(target)
    with report_corruption(run_folder):
        student = find_student_dir(run_folder, method)
    card = _read_card(student)
    files = _files(student)
    typer.echo(f"{'Would leave' if dry_run else 'Leaves'} this machine for {name} on the hub:")
    for file, path in files.items():
        typer.echo(f"{path.stat().st_size:>13,}  {file}")
    typer.echo(f"{sum(path.stat().st_size for path in files.values()):>13,}  bytes in all")
    if card.data.get("license") in (None, "unknown"):
        typer.echo(f"warning  no license yet: fill it in, in {student / 'README.md'}", err=True)
    for folder in _local_paths(student / "fedkd.json"):
        typer.echo(f"warning  fedkd.json names {folder}, which others do not have", err=True)
    if unprotected := _unprotected(card.text):
        names = f"{', '.join(unprotected[:5])}{', …' if len(unprotected) > 5 else ''}"
        typer.echo(
            f"warning  no privacy guarantee covers {names}: whoever has the student may learn of "
            "private rows there. `fedkd audit` tries what can be learned",
            err=True,
        )
    if not dry_run:
        typer.echo(f"model    {_upload(files, name, private=not public)}")


def _hub_name(target: str) -> str:
    if not re.fullmatch(rf"{HUB_PREFIX}[\w.-]+/[\w.-]+", target):
        raise FedkdError(expected("target", target, "read hub:OWNER/NAME", "hub:you/reviews"))
    return target.removeprefix(HUB_PREFIX)


def _read_card(student: Path) -> ModelCard:
    """Return a student's card; raises :class:`ModelError` for any other model.

    A client's teacher lies in a folder of the same form, and must never leave. Only students have a
    card that tells how they were distilled and what their clients were guaranteed.
    """
    from huggingface_hub import ModelCard

    file = student / "README.md"
    card = ModelCard(file.read_text("utf-8") if file.is_file() else "", ignore_metadata_errors=True)
    if not {"## Training", "## Privacy"} <= set(card.text.splitlines()):
        relation = "be a student with a complete model card"
        remedy = "a student's folder in a run, after `fedkd report` on that run"
        raise ModelError(expected("STUDENT", str(student), relation, remedy))
    return card


def _unprotected(text: str) -> list[str]:
    """Return the clients for whom a card's table of guarantees says that it protects nobody."""
    from fedkd.privacy.guarantee import UNPROTECTED

    return re.findall(rf"^\| (.+?) \|.*\| {UNPROTECTED} \|$", text, re.MULTILINE)


def _files(student: Path) -> dict[str, Path]:
    """Return what is published, by its name on the hub; hidden files are not."""
    from fedkd.models.serialization import RUN_ARTIFACTS

    files = {file.relative_to(student): file for file in sorted(student.rglob("*"))}
    return {
        name.as_posix(): file
        for name, file in files.items()
        if file.is_file()
        and name.as_posix() not in RUN_ARTIFACTS
        and not any(part.startswith(".") for part in name.parts)
    }


def _local_paths(card: Path) -> list[str]:
    """Return the folders of this machine that a student's description names."""
    return re.findall(r'"((?:/|~|[A-Z]:\\)[^"]+)"', card.read_text(encoding="utf-8"))


def _upload(files: dict[str, Path], name: str, *, private: bool) -> str:
    """Upload files in one commit and return the model's address."""
    import httpx
    from huggingface_hub import CommitOperationAdd, HfApi
    from huggingface_hub.errors import HfHubHTTPError, LocalTokenNotFoundError, OfflineModeIsEnabled

    api = HfApi(library_name="fedkd")
    added = [CommitOperationAdd(file, path) for file, path in files.items()]
    try:
        address = api.create_repo(name, private=private, exist_ok=True)
        if private and not api.model_info(name).private:  # it was there before
            relation = "be private, and it is open to everybody"
            raise FedkdError(expected("hub", name, relation, "--public, or another name"))
        api.create_commit(name, added, commit_message="Student distilled by fedkd")
    except (HfHubHTTPError, LocalTokenNotFoundError) as error:
        reason = str(error).strip().splitlines()[0]
        remedy = "`hf auth login` with a token that may write there"
        raise FedkdError(expected("hub", name, f"take the student ({reason})", remedy)) from error
    except (httpx.HTTPError, OfflineModeIsEnabled) as error:
        remedy = "again with a network, or --dry-run"
        raise FedkdError(expected("hub", api.endpoint, f"answer ({error})", remedy)) from error
    return str(address)
