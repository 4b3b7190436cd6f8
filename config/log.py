"""The node file's section `log`."""

import os
from pathlib import Path
from typing import Literal

from pydantic import Field

from .fields.strict_model import StrictModel
from .loading.drop_ins import parse_with_drop_ins
from .loading.findings import Source
from .loading.loader import read_contents
from .loading.yaml_tree import plain


class LogSection(StrictModel):
    """What the node logs, and how."""

    level: Literal["debug", "info", "warning", "error"] = Field(
        default="info",
        description="The lowest level on standard error and in `covey log show`: debug, info, warning or error. Apply "
        "a change with `covey reload`. Default info.",
    )
    format: Literal["text", "json"] = Field(
        default="text",
        description="The format of standard error: text, or json for one object on each line. A change needs a "
        "restart. Default text.",
    )


def asks_for_json_log(file: str) -> bool:
    """Return whether a node file has `log.format: json`, even if it is invalid otherwise."""
    try:
        if not Path(file).is_file():  # A pipe can be read only once.
            return False
        root, _ = parse_with_drop_ins(file, read_contents(file), Source(file), os.environ)
    except OSError:
        return False
    match None if root is None else plain(root):
        case {"log": {"format": "json"}}:
            return True
    return False
