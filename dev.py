"""Set up a virtual environment and run a development task. Requires only Python and git.

python3 dev.py quickstart   Run the example scenario.
python3 dev.py test         Lint, type-check and run the tests.
python3 dev.py fast         Like test, but skip the slow tests.

Extra arguments are passed to the last step, as in `python3 dev.py test tests/methods -x`.
Run the soak tests separately with `pytest -m soak`.
Set FEDKD_VENV to change the location of the environment (default: .venv).
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parent
ENVIRONMENT = Path(os.environ.get("FEDKD_VENV", ROOT / ".venv"))
SCRIPTS = ENVIRONMENT / ("Scripts" if os.name == "nt" else "bin")
PYTHON = SCRIPTS / ("python.exe" if os.name == "nt" else "python")
CHECKS = [["ruff", "check", "."], ["ruff", "format", "--check", "."], ["mypy"]]
PYTEST = ["pytest", "-n", "3", "--dist", "loadfile", "--no-loadscope-reorder"]
STEPS = {
    "quickstart": [["fedkd", "run", "quickstart"]],
    "test": [*CHECKS, [*PYTEST, "-m", "not soak"]],
    "fast": [*CHECKS, [*PYTEST, "-m", "not slow and not soak"]],
}


def main(arguments: list[str]) -> int:
    """Run the requested task and return its exit code."""
    if not arguments or arguments[0] not in STEPS:
        print(__doc__)
        return 2
    if sys.version_info < (3, 11):
        print(f"fedkd requires Python 3.11 or later, but this is {sys.version.split()[0]}.")
        return 2
    ensure_environment()
    # Without a bytecode cache, each of the many test subprocesses would recompile fedkd.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    *first, last = STEPS[arguments[0]]
    for step in [*first, [*last, *arguments[1:]]]:
        print("+", " ".join(step), flush=True)
        code = subprocess.call([SCRIPTS / step[0], *step[1:]], cwd=ROOT)
        if code:
            return code
    return 0


def ensure_environment() -> None:
    """Create the virtual environment, or update it if the dependencies have changed."""
    files = [ROOT / "pyproject.toml", ROOT / "constraints.txt"]
    requirements_hash = hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()
    stamp = ENVIRONMENT / "fedkd-installed"
    if stamp.is_file() and stamp.read_text() == requirements_hash:
        return
    print(f"Installing fedkd into {ENVIRONMENT}. This may take a few minutes.", flush=True)
    if not PYTHON.is_file():
        venv.create(ENVIRONMENT, with_pip=True)
    install = [PYTHON, "-m", "pip", "install", "-q", "--disable-pip-version-check"]
    # Most installed modules are never imported, so let Python compile them on demand.
    install += ["--no-compile", "-c", ROOT / "constraints.txt"]
    # Install the pinned torch first, so that pip does not replace it with a GPU build later.
    subprocess.check_call([*install, "torch"])
    subprocess.check_call([*install, "-e", f"{ROOT}[test]"])
    stamp.write_text(requirements_hash)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
