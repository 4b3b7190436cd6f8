"""Decides which fields of a pydantic model are sent, so that the same model accepts what is sent.

pydantic does not validate a default, but a receiver validates all that it gets. So an unset field is left out if its
default would be refused or changed, as that of `name: str = Field(default=None)` would. Other unset fields are sent.
"""

from contextlib import suppress
from copy import deepcopy
from typing import Any

from .pydantic_types import cache_by_annotation, list_parts, read_computed_keys, read_config, read_fields
from .secret_fields import wrap_secrets


@cache_by_annotation
def sends_computed_fields(annotation: Any) -> bool:
    """Whether a result of this type has computed fields, and a model can read it back with them."""
    parts = list_parts(annotation, enters_models=True)
    classes = list(filter(read_computed_keys, parts))
    # One option of pydantic's both adds computed fields and sends a `Json` field in a form that it does not read.
    has_json = any(getattr(part, "__name__", type(part).__name__) == "Json" for part in parts)
    return bool(classes) and not has_json and all(read_config(cls).get("extra") in (None, "ignore") for cls in classes)


def may_reject_defaults(model: Any) -> bool:
    """Whether validation could refuse or change a default of a model class."""
    from pydantic import TypeAdapter

    decorators = model.__pydantic_decorators__
    if (
        decorators.field_validators
        or decorators.model_validators
        or decorators.validators
        or decorators.root_validators
    ):
        return True
    for field in read_fields(model):
        declared = model.model_fields[field.name]
        if not (field.is_required or declared.default_factory):
            try:
                adapter: TypeAdapter[Any] = TypeAdapter(tuple[field.annotation], config=model.model_config)  # type: ignore[name-defined]
                if adapter.validate_python((deepcopy(declared.default),)) != (declared.default,):
                    return True
            except Exception:  # A validator can raise anything.
                return True
    return False


def list_rejected_defaults(value: Any, unset: frozenset[str]) -> list[str]:
    """Return the unset fields of a model that its own validation would refuse or change, by trying it."""
    fields = type(value).model_fields
    static = {name for name in unset if fields[name].default_factory is None}

    def is_read_back(omitted: set[str]) -> bool:
        with suppress(Exception):  # A validator can raise anything.
            # Validators may change their input, so each attempt has a new dump.
            data = value.__pydantic_serializer__.to_python(value, exclude_unset=True, **_BY_NAME)
            data |= {name: deepcopy(getattr(value, name)) for name in unset - omitted}
            copy = value.__pydantic_validator__.validate_python(data, strict=False, by_alias=False, by_name=True)
            copy = wrap_secrets(copy)  # The value's secret defaults are wrapped too.
            return all(getattr(copy, name) == getattr(value, name) for name in static | (unset - omitted))
        return False

    omitted = set(unset)
    if is_read_back(set()) or not is_read_back(omitted):
        return []
    for name in sorted(unset):
        if is_read_back(omitted - {name}):
            omitted.remove(name)
    return sorted(omitted)


_BY_NAME = {"by_alias": False, "round_trip": True, "warnings": False}
