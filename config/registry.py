"""The node file's `registry:` section, which selects the registry's engine."""

import os
from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Literal, Self
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field, model_validator

from .fields.field_types import ResolvedPath, resolve_path
from .fields.setting_marks import PUBLIC
from .fields.strict_model import StrictModel
from .hints.install_hints import install_hint, requirements_of
from .loading.error_messages import validation_error
from .loading.findings import Problem, quoted
from .secrets.file_modes import read_obstacle, source_of

DEFAULT_PREFIX = "/covey"
MAX_ENDPOINTS = 16
MAX_PREFIX_BYTES = 256


def etcd_install_hint() -> str:
    """Return how to install the etcd client library."""
    return install_hint(*requirements_of("etcd"))


def has_etcd_client() -> bool:
    """Whether the `etcd` extra is installed. It is not imported, because gRPC does not survive a fork."""
    return all(find_spec(name) is not None for name in ("aetcd", "grpc"))


def _validate_endpoint(text: str) -> str:
    hint = "write http://HOST:2379 or https://HOST:2379"
    if "@" in text:  # The message must not quote it, because it may contain a password.
        raise validation_error("bad_value", "an endpoint cannot contain credentials", "use `user` and `password`")
    try:
        parts = urlsplit(text)
        valid = parts.scheme in ("http", "https") and parts.hostname and parts.port != 0
    except ValueError:
        valid = False
    if not valid or not text.isprintable() or " " in text or parts.path.strip("/") or parts.query or parts.fragment:
        raise validation_error("bad_value", f"{quoted(text)} is not an etcd client URL", hint)
    return f"{parts.scheme}://{parts.netloc.removesuffix(':')}"


def _validate_prefix(text: str) -> str:
    if not text.startswith("/") or not text.isprintable() or len(text.encode()) > MAX_PREFIX_BYTES:
        hint = f"write a path of up to {MAX_PREFIX_BYTES} bytes, such as {DEFAULT_PREFIX}"
        raise validation_error("bad_value", f"{quoted(text)} is not a key prefix", hint)
    return text


class Tls(StrictModel):
    """PEM files for https endpoints. They are read again after a failed connection."""

    ca: ResolvedPath | None = Field(
        default=None,
        description="The authority that signed etcd's certificates. Default: the system's authorities.",
        examples=["etcd-ca.pem"],
    )
    cert: ResolvedPath | None = Field(
        default=None, description="This node's client certificate. Default: none.", examples=["etcd-client.pem"]
    )
    key: ResolvedPath | None = Field(
        default=None, description="The certificate's unencrypted key. Default: none.", examples=["etcd-client.key"]
    )

    @model_validator(mode="after")
    def _require_cert_with_key(self) -> Self:
        if (self.cert is None) != (self.key is None):
            raise validation_error("config.missing", "'tls' needs both 'cert' and 'key', or neither", "", at_key=True)
        return self


class PasswordFile(StrictModel):
    """Location of the etcd user's password."""

    @model_validator(mode="before")
    @classmethod
    def _reject_inline_password(cls, value: Any) -> Any:
        if not isinstance(value, dict | cls):  # The message must not quote what may be the password.
            raise validation_error("wrong_type", "the password must be stored in a separate file", "write {file: PATH}")
        return value

    file: Annotated[ResolvedPath, PUBLIC] = Field(
        description="Path relative to this file. Its first line is the password.", examples=["etcd.password"]
    )


class RegistrySection(StrictModel):
    """Where the registry is stored. Only registry servers use this section."""

    engine: Annotated[Literal["embedded", "etcd"], PUBLIC] = Field(
        default="embedded",
        description="embedded: covey replicates the registry itself. etcd: use an existing etcd cluster, which needs "
        "the etcd client library. Applies to clusters that this node bootstraps or restores. Default embedded.",
        examples=["etcd"],
    )
    endpoints: Annotated[tuple[Annotated[str, AfterValidator(_validate_endpoint)], ...], PUBLIC] = Field(
        default=(),
        max_length=MAX_ENDPOINTS,
        description="etcd's client URLs, tried in order. Required with `engine: etcd`. No default.",
        examples=[["https://etcd1:2379", "https://etcd2:2379", "https://etcd3:2379"]],
    )
    prefix: Annotated[str, AfterValidator(_validate_prefix), PUBLIC] = Field(
        default=DEFAULT_PREFIX,
        description="Each cluster's keys are stored under PREFIX/CLUSTER_ID/. Default /covey.",
        examples=[DEFAULT_PREFIX],
    )
    tls: Annotated[Tls | None, PUBLIC] = Field(
        default=None, description="Certificates for https endpoints. Default: none."
    )
    user: Annotated[Annotated[str, Field(min_length=1)] | None, PUBLIC] = Field(
        default=None, description="An etcd user that may read and write the prefix. Default: none.", examples=["covey"]
    )
    password: PasswordFile | None = Field(
        default=None, description="The user's password. Default: none.", examples=[{"file": "etcd.password"}]
    )

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.engine == "embedded":
            if "engine" not in self.model_fields_set and self.model_fields_set:
                raise validation_error(
                    "config.missing", "'registry' has etcd settings but no 'engine'", "add engine: etcd", at_key=True
                )
            return self
        if not self.endpoints:
            hint = "add endpoints: [https://HOST:2379]"
            raise validation_error(
                "config.missing", "'registry' has no 'endpoints', and engine: etcd needs one", hint, at_key=True
            )
        schemes = {url.partition(":")[0] for url in self.endpoints}
        if "http" in schemes and (self.tls is not None or len(schemes) > 1):
            message = "an http endpoint would bypass TLS"
            raise validation_error(
                "bad_value", message, "use https for all endpoints, or http without `tls`", at_key=True
            )
        if (self.user is None) != (self.password is None):
            raise validation_error(
                "config.missing", "'registry' needs both 'user' and 'password', or neither", "", at_key=True
            )
        if not has_etcd_client():
            raise validation_error(
                "bad_value", "engine: etcd needs the etcd client library", etcd_install_hint(), at_key=True
            )
        return self


def _is_readable(path: Path) -> bool:
    # Unlike `Path.is_file`, this never raises.
    return os.path.isfile(path) and os.access(path, os.R_OK) and not read_obstacle(path, path.stat())  # noqa: PTH113


def registry_problems(section: Any, context: Mapping[str, Any]) -> Iterator[Problem]:
    """Check that the files which a section of any shape names are readable. Only a host check reads them."""
    if not isinstance(section, dict) or section.get("engine") != "etcd" or context.get("check_key") is None:
        return
    for outer, inner in (("tls", "ca"), ("tls", "cert"), ("tls", "key"), ("password", "file")):
        file = section[outer].get(inner) if isinstance(section.get(outer), dict) else None
        if isinstance(file, str) and file and "\0" not in file:
            with source_of(resolve_path(file, context.get("folder", Path.cwd()))) as path:
                is_unreadable = path is not None and not _is_readable(path)
            if is_unreadable:
                hint = "give the path of a file that the daemon's user may read"
                yield Problem(("registry", outer, inner), "bad_value", f"{path} cannot be read", hint)
