"""Checksummed downloads of named datasets."""

import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

from fedkd._utils.file_access import can_write
from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import write_text
from fedkd._utils.locks import file_lock
from fedkd._utils.progress import announce, is_interactive
from fedkd.data.catalog import recipes
from fedkd.data.catalog.recipes import unknown_name_error
from fedkd.errors import DataError


def fetch_dataset(name: str) -> Path:
    """Return the directory of a dataset such as "sst2", downloading and converting it if needed.

    Raises:
        DataError: If the name is unknown, the cache is read-only or a download fails. The error of
            a failed download lists the missing URLs and the directory in which to save them.
    """
    if folder := recipes.find_dataset(name):
        return folder
    from fedkd.data.catalog.converters import convert  # noqa: PLC0415  # imports pandas

    catalog = recipes.load_catalog()
    cache = recipes.dataset_cache()
    if name not in catalog:
        raise unknown_name_error("dataset", "data.source", name, list(catalog))
    if not can_write(cache, is_dir=True):
        message = "Cannot write to the dataset cache $value."
        hint = "Set XDG_CACHE_HOME."
        raise DataError(message, value=str(cache), code="not_writable", hint=hint)
    recipe = catalog[name]
    folder = cache / recipe.folder
    with file_lock(folder.with_suffix(".lock")), TemporaryDirectory(dir=cache) as temporary:
        if recipes.find_dataset(name) is None:  # another process may have been faster
            announce(f"Downloading {name} (license: {recipe.license})")
            output = Path(temporary, name)
            convert(recipe, _download(recipe, cache / "downloads" / recipe.folder), output)
            write_text(output / recipes.FINGERPRINT_FILE, recipe.fingerprint)
            shutil.rmtree(folder, ignore_errors=True)
            output.rename(folder)
    return folder


def _download(recipe: recipes.Recipe, folder: Path) -> dict[recipes.RemoteFile, Path]:
    """Download the files that are missing from ``folder`` or have the wrong checksum."""
    import pooch  # noqa: PLC0415  # slow to import

    paths = {file: folder / file.path.replace("/", "-") for file in recipe.files}
    urls = {file: (file.base_url or recipe.base_url) + file.path for file in recipe.files}
    # Files that were saved by hand are recognized by content, since browsers choose other names.
    present = {hash_file(path): path for path in folder.glob("*") if path.is_file()}
    missing = [file for file in recipe.files if file.sha256 not in present]
    pooch.get_logger().setLevel("WARNING")
    for index, file in enumerate(missing):
        path = paths[file]
        try:
            pooch.retrieve(urls[file], file.sha256, path.name, folder, progressbar=is_interactive())
        except (OSError, ValueError) as error:  # pooch raises the latter for a wrong checksum
            code = "download_failed"
            message = f"Cannot download $value ({type(error).__name__})."
            if path.exists() or not isinstance(error, OSError):
                copy = path if isinstance(error, OSError) else "The download of $value"
                code = "wrong_checksum"
                message = f"{copy} does not match SHA-256 {file.sha256}."
            files = "".join(f"\n  {urls[f]}\n    as {paths[f].name}" for f in missing[index:])
            hint = f"Check your connection and try again, or save these files in {folder}:{files}"
            raise DataError(message, value=urls[file], code=code, hint=hint) from error
    return {file: present.get(file.sha256, path) for file, path in paths.items()}
