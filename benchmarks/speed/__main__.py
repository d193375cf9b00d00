"""Time each feature through Python and the command line, beside its floor.

Each figure is one whole process with default settings. A floor does the same job with plain
libraries, without federation or privacy. Measurements are kept for each version of the code, so
the command resumes. It needs ``ag_news`` in FEDKD_DATA, and an idle machine.
"""

import argparse
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.speed import report
from benchmarks.speed.features.catalog import FEATURES, SIZES
from benchmarks.speed.features.session import Session
from benchmarks.speed.processes import ROOT
from benchmarks.speed.records import save_records

OUTPUT = ROOT / "runs" / "speed"


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Read the command line, and replace the patterns of features by their names."""
    listing = f"The features are: {', '.join(FEATURES)}."
    parser = argparse.ArgumentParser(f"python -m {__package__}", None, __doc__, listing)
    parser.add_argument(
        "features", nargs="*", default=["*"], help="names, or patterns like 'text*'"
    )
    parser.add_argument("--sizes", nargs="+", default=SIZES, choices=SIZES)
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="also time this, in turns")
    parser.add_argument("--fresh", action="store_true", help="repeat earlier measurements")
    use = parser.add_mutually_exclusive_group()
    use.add_argument("--save", action="store_true", help="store the results and update the report")
    use.add_argument("--one-core", action="store_true", help="no workers or threads, for CPU times")
    options = parser.parse_args(arguments)
    for pattern in options.features:
        if not any(fnmatch(name, pattern) for name in FEATURES):
            parser.error(f"No feature matches {pattern!r}. {listing}")
    if options.against and not (options.against / "fedkd").is_dir():
        parser.error(f"{options.against} is not a checkout of fedkd.")
    options.features = [n for n in FEATURES if any(fnmatch(n, p) for p in options.features)]
    return options


def main(arguments: Sequence[str] | None = None) -> None:
    options = parse_arguments(arguments)
    checkouts = [ROOT, options.against.resolve()] if options.against else [ROOT]
    OUTPUT.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=OUTPUT) as folder:
        journal = OUTPUT / "features.json"
        session = Session(journal, Path(folder), fresh=options.fresh, one_core=options.one_core)
        features = [FEATURES[name] for name in options.features]
        records, *other = session.measure(features, options.sizes, checkouts)
    print(report.format_features(records, *other))
    if options.save:
        save_records("features", records, "feature", "size", "interface")
        report.update()
    if session.failures:
        raise SystemExit(f"These failed: {', '.join(session.failures)}")


if __name__ == "__main__":
    main()
