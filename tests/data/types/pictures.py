"""Generated images, and a scenario that classifies them."""

import numpy as np
from PIL import Image

CNN = {"model": "cnn", "channels": [4], "max_steps": 20}


def pictures(count, seed=0):
    """Return noisy 8 × 10 images whose label names their bright half."""
    pixels = np.random.default_rng(seed).integers(0, 90, (count, 8, 10, 3), np.uint8)
    pixels[::2, :, :5] += 150
    pixels[1::2, :4] += 150
    return pixels, ("left", "top") * (count // 2)


def write_folder(root, count, seed=0):
    """Write files of mixed sizes, modes and formats, and return their paths."""
    paths = []
    for i, (pixels, label) in enumerate(zip(*pictures(count, seed), strict=True)):
        mode, suffix = [("RGB", "JPG"), ("L", "bmp"), ("RGBA", "png")][i % 3]
        (root / label).mkdir(parents=True, exist_ok=True)
        paths.append(root / label / f"{i}.{suffix}")
        Image.fromarray(pixels).resize((10 + i % 5, 8)).convert(mode).save(paths[-1])
    (root / "left" / "._0.png").write_text("metadata of macOS")
    return paths


def scenario(source, out):
    data = {
        "source": source,
        "input_type": "image",
        "transfer": {"from": "train", "max_samples": 50},
    }
    tables = {"teacher": CNN, "student": CNN, "method": [{"name": "knot"}], "clients": {"count": 2}}
    return {"name": "images", "data": data, "run": {"output_dir": str(out)}} | tables
