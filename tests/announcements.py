"""The law that a preview announces every kind of release in its run's ledger."""

from fedkd.app.report.terminal.dry_run import DryRun
from fedkd.app.run.run_files import experiment_folders
from fedkd.errors import Notice
from fedkd.federation.run_directory import RunDirectory

# A ledger names most releases after their step. For the others, these words must be announced.
ARRAYS = {
    "probs": "probabilities",
    "top": "probabilities",
    "masked": "probabilities",
    "classes": "which classes the teacher has",
    "class_prior": "class frequencies",
    "log_odds": "open-set odds",
    "bias": "bias vector",
    "subclasses": "subclass probabilities",
    "embeddings": "embeddings",
}
ARRAY_KINDS = ("probabilities", "masked", "bias", "subclasses", "embeddings")
SCALARS = {"codistill": "co-distillation metrics", "step": "receipt"}
PLUMBING = ("send", "secagg_keys", "secagg_shares", "secagg_unmask")  # They read no private data.


def announced_steps(plan: DryRun, client: str | None = None) -> dict[str, Notice]:
    """Return the preview's line about each step of a client, or of any, by the step's name."""
    lines = (text for _, text in plan.releases if getattr(text, "code", "") == "release")
    return {
        line.details["kind"]: line
        for line in lines
        if client is None or client in line.details.get("clients", [client])
    }


def assert_announced(plan: DryRun, seed: RunDirectory) -> None:
    """Compare the ledger of each experiment of a seed with what its preview says of that client."""
    folders = [folder for _, folder in experiment_folders(plan.scenario, seed)]
    for preview, folder in zip((plan, *plan.others), folders, strict=True):
        entries = [entry for entry in folder.records("ledger") if entry["kind"] not in PLUMBING]
        assert entries
        for entry in entries:
            steps = announced_steps(preview, entry["client"])
            text = " ".join(steps.values())
            kind = entry["kind"]
            if kind in ARRAY_KINDS:
                is_own_step = entry["request"].partition("/")[0] in steps  # It has its own words.
                arrays = entry["arrays"].keys() - ({"probs", "masked"} if is_own_step else set())
                assert not [name for name in arrays if ARRAYS[name] not in text], entry
            else:
                assert kind in steps or (kind in SCALARS and SCALARS[kind] in text), entry
