"""The privacy summary at the top of a report: formal guarantees and audited leakage."""

from collections.abc import Iterator, Sequence
from statistics import fmean

from fedkd.errors import Notice
from fedkd.federation.ancestors import (
    epsilon_under_collusion,
    read_ancestors,
    read_lineage,
    unprotected_clients,
)
from fedkd.federation.privacy.allow_list import DEFAULTS, SHARE_LEVELS
from fedkd.federation.privacy.budget_split import BudgetSplit
from fedkd.federation.privacy.description import (
    SEEDED_NOISE,
    UNPROTECTED_SERVER_DATA,
    describe_collusion,
    describe_disclosure,
)
from fedkd.federation.privacy.guarantee import weakest_guarantee
from fedkd.federation.privacy.ledger import LEDGER_FILE
from fedkd.federation.run_lookup import has_seeded_noise, seed_guarantee
from fedkd.results.formatting import format_bytes, join_words
from fedkd.results.seed_result import SeedResult, mean_bytes_sent
from fedkd.results.stored_settings import read_scenario_values

NOISY_VOTES = Notice(
    "All methods learn from the same noisy gradients, so this run is no comparison of teachers.",
    code="noisy_votes",
)
DRAFTED_SCHEMA = Notice(
    "The schema, which all parties see, was drafted from private rows.",
    code="schema_from_private_rows",
)
PROBABILITIES_LEAK = Notice(
    "Probabilities are no privacy guarantee. They can reveal a site’s classes and, in rounds, as "
    "much as a model update.",
    code="probabilities_leak",
)

# The kind of release behind the entries of `privacy.allow` whose names do not say it.
_KINDS = {
    **dict.fromkeys(SHARE_LEVELS["embeddings"], "embeddings"),
    **dict.fromkeys(SHARE_LEVELS["probabilities"], "probabilities"),
    **dict.fromkeys(("anchored_rounds", "test_predictions"), "probabilities"),
    "validation": "validation losses",
}
# The mechanism, and any protocol that another setting has selected in place of the default.
_SHOWN_CHOICES = (
    "privacy.",
    "algorithm.rounds",
    "algorithm.name = 'consensus'",
    "teachers predict once",
    "the whole budget",
)


def describe_leakage(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """State the weakest DP guarantee, what the clients sent, the gaps and the audit."""
    if not mean_bytes_sent(results):
        return (*describe_disclosed(results), *describe_audit(results))
    first = results[0]
    sent = list(describe_sent(results)) or [format_bytes(mean_bytes_sent(results))]
    has_exact_probabilities = any(
        list(run.contents) == ["probabilities"] and seed_guarantee(run.folder).unit is None
        for run in map(first.experiment, first.row_names)
    )
    return (
        describe_privacy(results),
        *(f"What left the sites: {text}." for text in sent),
        *(f"Allowed: {text}." for text in filter(None, [describe_allowed(first)])),
        *([PROBABILITIES_LEAK] if has_exact_probabilities else []),
        *describe_caveats(results),
    )


def describe_privacy(results: Sequence[SeedResult]) -> str:
    """State the first row's guarantee, and name that row if the others' may differ."""
    first = results[0]
    has_dp = any(seed_guarantee(first.experiment(name).folder).unit for name in first.row_names)
    row = f" of {first.row_names[0]}" if first.is_one_of_several and has_dp else ""
    return f"The releases{row} have {describe_guarantee(results)}."


def describe_allowed(result: SeedResult) -> str:
    """Say in plain words what the run's ``privacy.allow`` permits, or return "" if it is unset."""
    privacy = read_scenario_values(result.folder.scenario).get("privacy", {})
    entries = privacy.get("allow", ())
    if not entries:
        return ""
    if DEFAULTS in entries:
        excluded = [entry[1:].replace("_", " ") for entry in entries if entry.startswith("-")]
        return f"everything but {join_words(excluded)}" if excluded else "everything"
    included = (entry for entry in entries if entry[0] != "-" and f"-{entry}" not in entries)
    kinds = dict.fromkeys(_KINDS.get(entry, entry.replace("_", " ")) for entry in included)
    return f"{join_words(kinds)} only"


def describe_guarantee(results: Sequence[SeedResult]) -> str:
    """Name the weakest DP guarantee of any client in any seed, as a noun phrase."""
    guarantee = weakest_guarantee(seed_guarantee(result.folder) for result in results)
    if not all((result.folder.root / LEDGER_FILE).is_file() for result in results):
        return "an unknown privacy guarantee (the ledger is missing)"
    if guarantee.unit is None:
        return "no differential privacy guarantee"
    budget = f"ε = {guarantee.epsilon:.3g}, δ = {guarantee.delta:g}"
    if any(has_seeded_noise(result.folder) for result in results):
        return f"seeded noise for {guarantee.unit}-level differential privacy (nominal {budget})"
    coverage = {
        "record": ", which does not cover a person with several records",
        "person": ", which covers all of a person's records at one site",
    }.get(guarantee.unit, "")
    return f"{guarantee.unit}-level differential privacy ({budget}){coverage}"


def describe_limits(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Say what the guarantee assumes or leaves out."""
    first = results[0]
    worst = max(epsilon_under_collusion(read_lineage(result.folder)) or 0 for result in results)
    is_server_exposed = first.folder.server.is_dir() and seed_guarantee(first.folder).unit
    return (
        *([SEEDED_NOISE] if has_seeded_noise(first.folder) else []),
        *([DRAFTED_SCHEMA] if first.has_drafted_schema else []),
        *([UNPROTECTED_SERVER_DATA] if is_server_exposed else []),
        *_describe_ancestors(first),
        *([describe_collusion(worst)] if worst else []),
    )


def describe_caveats(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Give the limits of the guarantee, any samples that became public, and any audit's result."""
    return (*describe_limits(results), *describe_disclosed(results), *describe_audit(results))


def describe_source(result: SeedResult) -> Iterator[str]:
    """Say what the students learned from, if it was not the clients' teachers."""
    if result.stand_in and "student" in result.hashes:
        name = f" {result.row_names[0]}" if result.is_one_of_several else ""
        students = "students" if len(result.methods) > 1 and not name else "student"
        yield f"The {students}{name} learned from {result.stand_in}."
    if result.has_private_rounds and len(result.methods) > 1:
        yield NOISY_VOTES


def describe_sent(results: Sequence[SeedResult]) -> Iterator[str]:
    """Say what left the clients, in a phrase for each group of rows that released the same."""
    groups: dict[str, list[str]] = {}
    for name in results[0].row_names:
        runs = [result.experiment(name) for result in results]
        if sent := join_words(dict.fromkeys(content for run in runs for content in run.contents)):
            sent += " under secure aggregation" if runs[0].is_masked else ""
            groups.setdefault(sent, []).append(name)
    for contents, names in groups.items():
        size = format_bytes(mean_bytes_sent(result.experiment(names[0]) for result in results))
        if results[0].is_one_of_several and len(names) > 1:
            size += f" for {names[0]}"
        rows = f"for {join_words(names)}, " if len(groups) > 1 else ""
        ledger = results[0].experiment(names[0]).folder.records("ledger")
        classes = ", classes" if any("classes" in (e.get("arrays") or ()) for e in ledger) else ""
        yield f"{rows}{contents} ({size}); each site’s name, size{classes} and model type"


def _describe_ancestors(result: SeedResult) -> list[str]:
    """Name the earlier jobs that the guarantee includes."""
    ancestors = read_ancestors(result.folder)
    if not ancestors:
        return []
    jobs = ", ".join(ancestor.job for ancestor in ancestors)
    text = f"That privacy statement includes the releases of the student's ancestors: {jobs}."
    own, *earlier = read_lineage(result.folder)
    if own.weakest().unit and unprotected_clients(earlier):
        text += " Some of them had no DP, which voids this run's guarantee for the student."
    caveats = dict.fromkeys(caveat for ancestor in ancestors for caveat in ancestor.caveats)
    return [Notice(text, code="ancestors"), *caveats]


def describe_choices(results: Sequence[SeedResult]) -> Iterator[str]:
    """Say which mechanism and rounds fedkd chose, and why. Seeds may differ in their votes."""
    for first in results[:1]:
        yield from describe_source(first)
        yield from (f"Chosen: {c}." for c in first.choices if c.startswith(_SHOWN_CHOICES))
    splits = (BudgetSplit.read(result.folder.budget_split) for result in results)
    notes = {split.num_rounds: split.describe() for split in splits if split.reason}
    for note in notes.values():
        yield Notice(f"Chosen: {note}.", code=note.code, **note.details)


def describe_scope(results: Sequence[SeedResult]) -> Notice | None:
    """Say that a simulation's report is computed from the raw data. None for a deployment."""
    if not results or results[0].folder.deployment.is_file():
        return None
    sources = "Its scores, baselines, counts and warnings come from the raw data, without noise."
    if not any(seed_guarantee(result.folder).unit for result in results):
        text = f"This report describes a simulation. {sources}"
        return Notice(text, code="simulation_without_dp")
    if any(has_seeded_noise(result.folder) for result in results):
        return Notice(f"This report describes a simulation. {sources}", code=SEEDED_NOISE.code)
    text = (
        f"ε does not cover this report of a simulation. {sources} ε covers only what the sites "
        "sent, and not the names of classes, columns and sites, a drafted schema, settings "
        "inferred from the data, or choices made by comparing runs."
    )
    return Notice(text, code="report_outside_epsilon")


def describe_disclosed(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Say how many training samples became public. Empty if none did."""
    count = max(result.num_disclosed for result in results)
    if not count:
        return ()
    if len(results) == 1:
        return (describe_disclosure(count),)
    return describe_disclosure(count), "Each seed selects its own."


def describe_audit(results: Sequence[SeedResult]) -> tuple[str, ...]:
    """Summarize the privacy audit's strongest attacks. Empty if no seed was audited."""
    audits = [result.audit for result in results if result.audit]
    pooled = [item for audit in audits for item in (audit.get("membership_pooled") or {}).items()]
    sentences = []
    if pooled:
        auc, attack = max((metrics["auc"], attack) for attack, metrics in pooled)
        sentences.append(
            f"The strongest membership inference attack ({attack}) has AUC {auc:.2f} (chance 0.50)."
        )
    if audits and any(r.has_anchored_rounds for r in results):
        sentences.append(
            "The audit covers at most one anchored round and no validation, so the run may reveal "
            "more."
        )
    estimates = [m for audit in audits for m in (audit.get("label_inference") or {}).values()]
    if estimates:
        attack_tv = fmean(m["tv"] for m in estimates)
        baseline_tv = fmean(min(m["uniform_tv"], m["constant_tv"]) for m in estimates)
        verdict = "better than" if attack_tv < baseline_tv else "no better than"
        sentences.append(
            f"A site’s class distribution can be inferred to within {attack_tv:.2f} in total "
            f"variation, {verdict} without its predictions ({baseline_tv:.2f})."
        )
    return tuple(sentences)
