"""The fate of a declared resource, as the rows of a plan carry it, and its wording."""

from enum import StrEnum, auto
from typing import Annotated

from covey.bus.rpc.typed.results import Result, one_of


class Cause(StrEnum):
    """Explains or qualifies a fate. `TEXTS` has the meaning of each."""

    SLIP = auto()
    UNIT = auto()
    NOT_CREATED = auto()
    NEVER_ADOPTED = auto()
    NO_ORIGINAL = auto()
    UNLISTED = auto()
    MISSED_RELEASE = auto()
    OTHER_OPTIONS = auto()
    OTHER_VALUES = auto()
    DECLINED = auto()
    NOT_REMOVABLE = auto()
    KEY_DOES_NOT_FIT = auto()
    CONTROLLER_CHANGES = auto()
    HELD_UP = auto()
    SAVED_FIRST = auto()
    NOT_SAVED = auto()
    REPLACES_COPY = auto()
    MAY_REPLACE_COPY = auto()
    REPLACES_INTACT_COPY = auto()
    LOSES_REMAINS = auto()
    DEPENDANTS = auto()
    LOSES_CHANGES = auto()
    UNKNOWN_ORIGIN = auto()
    ONLY_REVERTED = auto()
    HAS_COPY = auto()
    OTHER_COPY = auto()
    COPY_UNKNOWN = auto()
    EDITED = auto()
    OVERWRITES = auto()
    REPLACES_ORIGINAL = auto()
    LOSS = auto()
    OFFLINE = auto()
    AWAITS_VALUE = auto()
    AWAITS_CODE = auto()


TEXTS: dict[str, str] = {
    # Why a resource is left.
    Cause.SLIP: "{detail}",
    Cause.UNIT: "covey never removes a systemd unit",
    Cause.NOT_CREATED: "covey is not known to have created it",
    Cause.NEVER_ADOPTED: "covey has found it, and has never completed its adoption",
    Cause.NO_ORIGINAL: "covey has saved no original to go back to",
    Cause.UNLISTED: "no listing has shown it, so it may not exist",
    Cause.MISSED_RELEASE: "its node has kept it through a version that did not declare it",
    Cause.OTHER_OPTIONS: "the options of its controller have changed, so its key may name another resource",
    Cause.OTHER_VALUES: "it has changed since covey last checked it, so it may be another program's",
    Cause.DECLINED: "{detail}",
    # Why a removal is refused, or must be confirmed again.
    Cause.NOT_REMOVABLE: "its controller cannot remove resources of this class",
    Cause.KEY_DOES_NOT_FIT: "its key does not fit this version of its class",
    Cause.CONTROLLER_CHANGES: "the settings of its controller change too",
    Cause.HELD_UP: "a failure has held up its removal",
    # What a removal loses.
    Cause.SAVED_FIRST: "covey saves a copy first, but anything written after the save is lost",
    Cause.NOT_SAVED: "it is declared, and covey saves no copy of what is deleted by hand",
    Cause.REPLACES_COPY: "this replaces the copy from an earlier deletion",
    Cause.MAY_REPLACE_COPY: "its node cannot tell whether this replaces a copy from an earlier deletion",
    Cause.REPLACES_INTACT_COPY: (
        "a new copy replaces the earlier one, although the failed attempt may have damaged the resource"
    ),
    Cause.LOSES_REMAINS: "what the failed restore has left is not saved; the earlier copy stays",
    Cause.DEPENDANTS: "{dependants} may go with it, without a saved copy",
    Cause.LOSES_CHANGES: "it goes back to what covey has found, and loses all later changes",
    Cause.UNKNOWN_ORIGIN: "it goes back to what covey has found, so it is deleted if covey has created it",
    Cause.ONLY_REVERTED: "it stays, without covey's changes: {detail}",
    # What becomes of the data of a declared resource.
    Cause.HAS_COPY: "it returns from its saved copy, which lacks anything written after the save",
    Cause.OTHER_COPY: "irreversible: it is created anew, and not from the copy that covey saved when it deleted it",
    Cause.COPY_UNKNOWN: "irreversible: it may be created anew beside a saved copy",
    Cause.EDITED: "irreversible: it returns from its saved copy, unless the previous values create it first",
    Cause.OVERWRITES: "irreversible: the saved copy replaces whatever is there",
    Cause.REPLACES_ORIGINAL: (
        "irreversible: the options of its controller have changed, so a new original replaces the saved one"
    ),
    Cause.LOSS: "irreversible: {detail}",
    Cause.OFFLINE: "the node is not online, and applies the declarations when it joins",
    Cause.AWAITS_VALUE: "it depends on a value that is not known yet",
    Cause.AWAITS_CODE: "the node applies it once it has the declared version of its plugin",
}

OUTCOMES = (
    "create",
    "restore",
    "create_over_copy",
    "change",
    "delete",
    "restore_original",
    "leave",
    "refuse",
    "unknown",
)


class Fate(Result, frozen=True, omit_defaults=True):
    """What happens to a resource on a node. For one that is no longer declared, this is what `--undefine` does.

    `restore` brings a deleted resource back from its copy, and `create_over_copy` creates it although there is one.
    `restore_original` returns it to how covey has found it. With `refuse`, it makes `--undefine` fail.
    """

    outcome: Annotated[str, one_of(*OUTCOMES)]
    causes: tuple[Annotated[str, one_of(*map(str, Cause))], ...] = ()
    is_irreversible: bool = False
    """Whether covey cannot bring some data back afterwards: those of the resource, or of a saved copy."""
    detail: str = ""
    """A controller's objection or the loss that it expects, or why a removal does not seem intended."""
    dependants: str = ""
    """Names the resources that may go with a removed one."""

    def describe(self) -> str:
        """Return the causes in words."""
        return "; ".join(TEXTS[cause].format(detail=self.detail, dependants=self.dependants) for cause in self.causes)
