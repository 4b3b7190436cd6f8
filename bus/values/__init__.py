"""The value bridge: turns a program's values into MessagePack, and back into the annotated types.

msgspec does most of that, and this package adds the types that it does not know. Read `models` first: it has the hooks
that `bus/codec.py` gives to msgspec. Then `pydantic_types`, with which all other modules read annotations.

- Decoding: `stand_ins` hands a part of an annotation to pydantic, with `pydantic_validation` and `model_input`.
  `ambiguous_unions` refuses what could not be decoded. `json_forms` accepts what a JSON client sends back.
- Encoding: `result_types` and `result_annotations` fit a result to its annotation. `model_output` picks the fields.
  `stray_records` refuses what a result does not declare, and `secret_fields` wraps the plain text in a secret field.
- Both directions: `arrays`, `registered_types`, `secret_values` and `unset_fields`.
- `nesting` limits the depth of a value, and `type_schemas` describes the types in JSON Schema.
"""
