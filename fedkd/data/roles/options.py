"""The options that set a column's role, as the caller writes them in a hint."""

import shlex

from fedkd.errors import argument_name

NO_COLUMN = "none"


def option(flag: str, *choices: str) -> str:
    """Offer values for an option of ``fedkd init``, or for the argument of ``fit`` in its place.

    Example:
        >>> option("--text", "first name", NO_COLUMN)
        "`--text 'first name'` or `--text none`"
    """
    name = argument_name(flag)
    if name == flag:
        return " or ".join(f"`{flag} {shlex.quote(choice)}`" for choice in choices)
    values = (c if flag == "--bins" else repr(False if c == NO_COLUMN else c) for c in choices)
    return " or ".join(f"`{name}={value}`" for value in values)
