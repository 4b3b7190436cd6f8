"""Plain data in a field that is declared secret is marked or refused, and other data is left as it is."""

import traceback
from collections import deque
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import dataclass, make_dataclass
from functools import partial
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import covey
import msgspec
import pydantic
import pytest
from covey.bus import codec
from covey.bus.rpc.services.method_schemas import describe_result
from covey.bus.values import models
from covey.bus.values.result_types import find_limiter
from covey.bus.values.secret_values import hide_marked
from pydantic import BaseModel, Field, Secret, SecretBytes, SecretStr

TEXT = "hunter2"
type Password = SecretStr


class Login(BaseModel):
    password: SecretStr


class Account(TypedDict):
    password: SecretStr


class Pair(NamedTuple):
    user: str
    password: SecretStr


@dataclass
class Box[T]:
    content: T


@pydantic.dataclasses.dataclass
class CheckedBox[T]:
    content: T


class Envelope(BaseModel, extra="allow"):
    payload: Any = None


def make_model(annotation: Any, content: Any) -> Any:
    model = pydantic.create_model("Record", __config__={"frozen": True}, user=str, field=annotation)
    return model.model_construct(user="ann", field=content)


def make_plain_dataclass(annotation: Any, content: Any) -> Any:
    return make_dataclass("Record", [("user", str), ("field", annotation)], frozen=True, slots=True)("ann", content)


def make_pydantic_dataclass(annotation: Any, content: Any) -> Any:
    cls = pydantic.dataclasses.dataclass(make_dataclass("Record", [("user", str), ("field", annotation)]))
    record = object.__new__(cls)
    vars(record).update(user="ann", field=content)
    return record


def make_struct(annotation: Any, content: Any) -> Any:
    return msgspec.defstruct("Record", [("user", str), ("field", annotation)], frozen=True)("ann", content)


ignore_mismatch = pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
each_record = pytest.mark.parametrize("make", [make_model, make_plain_dataclass, make_pydantic_dataclass, make_struct])


def encode_result(annotation: Any, value: Any) -> bytes:
    return codec.encode_with_secrets(find_limiter(annotation)(value))


def assert_marked(item: bytes) -> None:
    assert TEXT.encode() in item
    assert TEXT.encode() not in hide_marked(item)


def assert_refused(encode: Callable[[], object]) -> None:
    with pytest.raises(TypeError) as raised:
        encode()
    assert TEXT not in "".join(traceback.format_exception(raised.value))


@each_record
@pytest.mark.parametrize(
    ("annotation", "content"),
    [
        (SecretStr, TEXT),
        (SecretStr, TEXT.encode()),
        (SecretBytes, TEXT.encode()),
        (Secret[str], TEXT),
        (Password | None, TEXT),
        (SecretStr | Literal["none"], TEXT),
        (Annotated[SecretStr, Field(min_length=1)], TEXT),
        (list[SecretStr], [SecretStr("other"), TEXT]),
        (frozenset[SecretStr], frozenset([TEXT])),
        (deque[SecretStr], deque([TEXT])),
        (tuple[str, SecretStr], ("ann", TEXT)),
        (dict[str, list[SecretStr | None]], {"ann": [None, TEXT]}),
        (list[Login], [Login.model_construct(password=TEXT)]),
        (Account, {"password": TEXT}),
        (Pair, Pair("ann", TEXT)),
        (Pair, ("ann", TEXT)),
        (Box[SecretStr], Box(TEXT)),
        (Any, {"logins": [None, Login.model_construct(password=TEXT)]}),
    ],
)
def test_plain_text_in_a_secret_field_is_marked(make: Any, annotation: Any, content: Any) -> None:
    record = make(annotation, deepcopy(content))
    for item in codec.encode_with_secrets({"rows": [1, {"a": record}]}), encode_result(type(record), record):
        assert_marked(item)
        assert b"ann" in hide_marked(item)
    assert record.field == content
    assert_refused(partial(codec.encode_with_secrets, {"value": record}, "registry.put"))


@each_record
@ignore_mismatch
@pytest.mark.parametrize(
    ("annotation", "content"),
    [(Secret[int], 1234), (SecretStr, {"a": TEXT}), (Secret[list[str]], [TEXT]), (list[SecretStr], {"a": TEXT})],
)
def test_other_data_in_a_secret_field_is_refused(make: Any, annotation: Any, content: Any) -> None:
    record = make(annotation, content)
    assert_refused(partial(codec.encode_with_secrets, record))
    assert_refused(partial(encode_result, type(record), record))


@each_record
@pytest.mark.parametrize(
    ("annotation", "content"),
    [(SecretStr | None, None), (SecretStr | str, "a"), (SecretStr | int, 1), (SecretStr | Literal["none"], "none")],
)
def test_a_value_of_another_member_is_not_marked(make: Any, annotation: Any, content: Any) -> None:
    record = make(annotation, content)
    for item in codec.encode_with_secrets(record), encode_result(type(record), record):
        assert msgspec.msgpack.decode(hide_marked(item)) == {"user": "ann", "field": content}


@ignore_mismatch
@pytest.mark.parametrize(("annotation", "content"), [(list[SecretStr], TEXT), (Login, {"password": TEXT})])
def test_text_in_a_container_of_the_wrong_type_is_marked(annotation: Any, content: Any) -> None:
    assert_marked(codec.encode_with_secrets(make_model(annotation, content)))


def test_a_record_in_an_extra_field_is_searched() -> None:
    assert_marked(codec.encode_with_secrets(Envelope(login=Login.model_construct(password=TEXT))))


def test_a_subclass_that_is_sent_whole_is_searched() -> None:
    class Base(BaseModel):
        pass

    class Derived(Base):
        password: SecretStr

    derived = Derived.model_construct(password=TEXT)
    assert_marked(codec.encode_with_secrets(make_model(pydantic.SerializeAsAny[Base], derived)))
    assert_marked(codec.encode_with_secrets(make_struct(Base, derived)))


def test_the_result_of_a_generic_dataclass_is_marked() -> None:
    assert_marked(encode_result(CheckedBox[SecretStr], CheckedBox(TEXT)))
    assert_marked(encode_result(CheckedBox[Any], CheckedBox(Login.model_construct(password=TEXT))))


@ignore_mismatch
@pytest.mark.parametrize("generic", [Box, CheckedBox])
def test_the_argument_of_a_generic_dataclass_declares_a_secret(generic: Any) -> None:
    for box in generic[SecretStr](TEXT), generic[list[Password]]([TEXT]), generic[Box[SecretStr]](Box(TEXT)):
        for value in box, {"rows": [box]}, Envelope(payload=box), make_struct(Box[Any], box):
            assert_marked(codec.encode_with_secrets(value))
        for annotation in generic, generic[Any]:
            assert_marked(encode_result(annotation, box))
        assert_refused(partial(codec.encode_with_secrets, {"value": box}, "registry.put"))
    assert TEXT.encode() in hide_marked(codec.encode_with_secrets(generic[str](TEXT)))


def test_a_plain_default_is_marked_and_stays_unset() -> None:
    class Settings(BaseModel):
        password: SecretStr = TEXT
        name: str = Field(default=None)

    settings = Settings()
    item = codec.encode_with_secrets(settings)
    assert_marked(item)
    assert models.convert(msgspec.msgpack.decode(item), Settings, "it").password == SecretStr(TEXT)
    assert settings.password == TEXT and not settings.model_fields_set


def test_an_errors_details_do_not_have_the_text() -> None:
    error = covey.Refused("no", logins=[Login.model_construct(password=TEXT), make_struct(SecretStr, TEXT)])
    assert TEXT.encode() not in codec.encode_error(error)


def test_a_value_that_contains_itself_is_refused() -> None:
    for first in None, Login.model_construct(password=TEXT):
        value: list[Any] = [first]
        value += [value, value]
        with pytest.raises(covey.UsageError, match="nested too deeply"):
            codec.encode_with_secrets(value)


def test_a_record_whose_annotations_cannot_be_read_is_sent() -> None:
    assert codec.encode_with_secrets(make_plain_dataclass("any text", 1)) == codec.encode({"user": "ann", "field": 1})


@pytest.mark.parametrize("make", [make_model, make_pydantic_dataclass])
@pytest.mark.parametrize("annotation", [Literal["a"], Literal["a"] | None, Sequence[int], pydantic.IPvAnyAddress])
def test_a_result_with_a_dict_of_which_pydantic_does_not_warn_is_refused(make: Any, annotation: Any) -> None:
    record = make(annotation, {"password": TEXT})
    outer = make_model(list[type(record)], [record])
    assert_refused(partial(encode_result, type(record), record))
    assert_refused(partial(encode_result, type(outer), outer))


def test_a_computed_field_that_is_declared_secret_must_be_one() -> None:
    class Session(BaseModel):
        is_wrapped: bool

        @pydantic.computed_field
        def token(self) -> SecretStr:
            return SecretStr(TEXT) if self.is_wrapped else TEXT

    class Reply(BaseModel):
        session: Session

    assert_marked(encode_result(Reply, Reply(session=Session(is_wrapped=True))))
    with pytest.raises(TypeError, match="the computed field token of Session is declared secret"):
        encode_result(Reply, Reply(session=Session(is_wrapped=False)))


@ignore_mismatch
def test_plain_text_among_secret_extras_is_marked() -> None:
    class Tokens(BaseModel, extra="allow"):
        __pydantic_extra__: dict[str, SecretStr]

    tokens = Tokens()
    tokens.mail = TEXT
    assert_marked(codec.encode_with_secrets(tokens))
    assert_marked(encode_result(Tokens, tokens))


def test_plain_text_in_the_form_of_a_registered_type_is_marked() -> None:
    class Vault:
        pass

    covey.register_type(Vault, lambda _: make_plain_dataclass(SecretStr, TEXT))
    assert_marked(codec.encode_with_secrets(Vault()))


def test_a_description_omits_the_plain_default_of_a_generic_secret() -> None:
    class Model(BaseModel):
        user: str = "ann"
        password: Secret[str] = TEXT

    described = repr(describe_result(Model))
    assert "'ann'" in described and TEXT not in described
    assert describe_result(Secret[str])["format"] == "password"  # A parameter's default is then left out too.
