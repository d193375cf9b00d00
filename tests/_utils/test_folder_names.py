from fedkd._utils.folder_names import from_folder_name, to_folder_name

NAMES = [
    "Ward 3/4",
    "Ward 3%2F4",
    "%-Ward 3%2F4",
    "#12",
    "<18 years",
    "..",
    "a\\b",
    "東京\u3000病院",
]


def test_every_name_gets_its_own_directory_and_is_recovered(tmp_path):
    long_names = ["病" * 100, "病" * 99 + "院"]
    for name in NAMES + long_names:
        (tmp_path / to_folder_name(name)).mkdir()
    assert len(list(tmp_path.iterdir())) == len(NAMES + long_names)
    assert [from_folder_name(to_folder_name(name)) for name in NAMES] == NAMES
