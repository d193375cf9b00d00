"""Run the examples whose reports the documentation shows, and take their screenshots.

Run ``python -m benchmarks.quality.screenshots``. It needs ``chromium`` and the Amazon reviews in
``FEDKD_DATA``. The runs are kept in ``runs/screenshots``, so delete that after a change of code.
"""

import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from PIL import Image, ImageChops, ImageOps

import fedkd
from benchmarks.suite.cases import data_dir

ASSETS = Path(__file__).parents[2] / "docs" / "assets"
OVERRIDES = {"run.output_dir": "runs/screenshots"}
ONLY_THE_OPENING = """<style>
body { visibility: hidden }
h1, .fedkd-opening p.sentence, .fedkd-opening .pictures { visibility: visible }
</style>"""
MARGIN = 24  # pixels


def save_screenshot(report: Path, target: Path) -> None:
    """Save a report's title, headline and first charts as a PNG file."""
    with TemporaryDirectory() as folder:
        page = Path(folder, "report.html")
        page.write_text(report.read_text("utf-8") + ONLY_THE_OPENING, "utf-8")
        options = ["--headless", "--no-sandbox", "--hide-scrollbars", "--window-size=1100,1400"]
        command = ["chromium", *options, f"--screenshot={target}", page.as_uri()]
        subprocess.run(command, check=True, capture_output=True)
    image = Image.open(target).convert("RGB")
    background = image.crop((0, 0, 1, 1))
    content = ImageChops.difference(image, background.resize(image.size)).getbbox()
    color = tuple(background.tobytes())
    ImageOps.expand(image.crop(content), MARGIN, color).save(target, optimize=True)


def main() -> None:
    """Update both pictures, from runs with the default models and seed."""
    if not shutil.which("chromium"):
        raise SystemExit("Install Chromium, which takes the screenshots.")
    amazon = {
        "name": "amazon-reviews",
        "data": {"source": str(data_dir() / "amazon_domains"), "domain_column": "domain"},
        "clients": {"count": 14, "partition": {"by": "domain"}},
    }
    save_screenshot(fedkd.run(amazon, OVERRIDES).report, ASSETS / "sites-report.png")
    save_screenshot(fedkd.run("quickstart", OVERRIDES).report, ASSETS / "report.png")


if __name__ == "__main__":
    main()
