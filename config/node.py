"""The node configuration: its model, cross-field checks and loading.

`load_node` and `check_node` share their validation, so a file that passes the check also loads. Relative paths are
resolved against the file's directory without following symlinks.
"""

import ipaddress
import os
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal, Self, TypedDict, Unpack

from covey.errors import CoveyError, KeyMissing, KeyMode
from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PrivateAttr,
    ValidationError,
    ValidationInfo,
    WithJsonSchema,
    model_validator,
)

from .cluster import (
    DEFAULT_PORT,
    GENERATED_KEY,
    ClusterSection,
    cluster_problems,
    generated_key_path,
    with_cluster_defaults,
)
from .fields.field_types import (
    SECRET_FILE_HINT,
    Adapter,
    Name,
    ResolvedPath,
    StateDirectory,
    identity_fields,
    resolve_path,
)
from .fields.label_types import Labels
from .fields.quantities import Duration, Size, between
from .fields.setting_marks import PUBLIC
from .hints.broken_packages import explain_broken_plugins
from .hints.suggestions import closest_match
from .loading.conditional_defaults import ConditionalDefaults
from .loading.error_locator import Part
from .loading.error_messages import as_yaml, closest_repair, suggestion_hint, validation_error
from .loading.findings import Finding, Problem, quoted, sort_findings
from .loading.fixes import DROP, Repair
from .loading.loader import load, read
from .loading.verbatim import KeepText
from .local_users import known_names, uids_of
from .log import LogSection
from .registry import RegistrySection, registry_problems
from .secrets.file_modes import is_repairable_key, source_of
from .state_location import SYSTEM_STATE_DIR, USER_STATE_DIR

HostCheck = Callable[[Any, Mapping[str, Any]], Iterable[Problem]]
"""Checks a configuration against the host. The context contains the validated `config`."""

KeyCheck = Callable[[Path], CoveyError | None]
"""Returns an error if a key file is unusable."""

MiddlewareCheck = Callable[[str], CoveyError | None]

OptionsOf = Callable[[str], type[BaseModel] | None]
"""Returns the options model of the named controller, if it has one."""

ClusterControllers = Callable[[Path], Collection[str]]
"""Returns the controllers that have settings in the cluster of the node with this state directory."""

ShippedPlugins = Callable[[Path], Collection[str]]
"""Returns the plugins that the cluster has shipped to the node with this state directory."""

ComponentModels = Mapping[str, type[BaseModel] | None]
"""The options model, if any, of each installed plugin component."""

Address = ipaddress.IPv4Address | ipaddress.IPv6Address


def as_written(text: str) -> Any:
    """Mark a default that is given in file syntax, so that the schema shows it that way."""
    return text


def _validate_identity(value: Any, info: ValidationInfo) -> Any:
    return value if isinstance(value, Identity) else identity_fields(value, info)


class Settings(BaseModel):
    """Base class for immutable sections that reject unknown keys."""

    model_config = ConfigDict(extra="forbid", frozen=True, validate_default=True)


class Identity(Settings):
    """The source of the host's original id."""

    source: Annotated[str, PUBLIC]
    value: Any = None


class NodeSection(Settings):
    """The node's name, state directory, addresses and labels."""

    name: Annotated[Name, PUBLIC] = Field(
        description="Display name: up to 63 letters, digits, '_', and after the first character '-' and '.'. Cannot "
        "be all digits, which denotes a node number. Default with a `cluster` section: the host name. No default "
        "otherwise.",
        examples=["n1"],
    )
    state_dir: Annotated[StateDirectory, PUBLIC] = Field(
        default=as_written(SYSTEM_STATE_DIR),
        description="State directory, relative to this file. The socket path DIR/run/events.sock must fit in 107 "
        "bytes. The default suits a system service. If the user cannot create it, a standalone node uses "
        f"{USER_STATE_DIR}, also after it has grown.",
        examples=["./n1"],
    )
    identity: Annotated[
        Identity,
        BeforeValidator(_validate_identity),
        KeepText(below=("command",)),
        WithJsonSchema(
            {
                "anyOf": [
                    {"type": "string", "minLength": 1},
                    {"type": "object", "minProperties": 1, "maxProperties": 1},
                ]
            }
        ),
    ] = Field(
        default=as_written("machine-id"),
        description="Source of the host id: machine-id, dmi, generated, {file: PATH}, {command: [program, argument]}, "
        "{value: TEXT}, or a plugin source. Default machine-id, which changes on reinstall. A container needs "
        "generated, which is the default for a node that began as a standalone one.",
        examples=["machine-id"],
    )
    adapters: Annotated[Literal["auto"] | Annotated[tuple[Adapter, ...], Field(min_length=1)], PUBLIC] = Field(
        description="Addresses for cluster traffic: a list of ADDRESS/PREFIX entries (IPv4 or IPv6), subnets, "
        "interface names or host names, or auto to detect them. Default with a `cluster` section: auto, with which a "
        "standalone node listens on none. No default otherwise.",
        examples=[["127.1.0.1/16"]],
    )
    port: Annotated[int, Field(ge=1, le=65534), PUBLIC] = Field(
        default=DEFAULT_PORT,
        description="TCP port for peers, 1 to 65534; the join port is the next one, and a registry server also "
        "uses the one after that. The default is free on most systems and needs no privilege.",
        examples=[7400],
    )
    labels: Annotated[Labels, PUBLIC] = Field(
        default={},
        description="What the node is, for `nodes:` in a cluster file and for `call_all`: up to 32 keys with a value "
        "each, both text of up to 63 characters. Apply changes with `covey reload`. Default: none.",
        examples=[{"role": "web", "site": "a"}],
    )


class KeyFile(Settings):
    """Location of the node's private key."""

    @model_validator(mode="before")
    @classmethod
    def _reject_bare_path(cls, value: Any) -> Any:
        if isinstance(value, str) and value:
            replacement = f"{{file: {as_yaml(value)}}}"
            text = "'key' must be a mapping, not a bare path"
            raise validation_error("wrong_type", text, f"write {replacement}", repair=Repair(replacement, sure=True))
        return value

    file: Annotated[ResolvedPath, PUBLIC] = Field(
        description="Path relative to this file. Must have mode 0600.", examples=["n1.key"]
    )


class Roles(Settings):
    """Local users and groups who may do more than see status. Root and the daemon's user are always admins."""

    admin: tuple[Annotated[str, Field(min_length=1)], ...] = Field(
        default=(), description="Users and groups with full access. Default: only root and the daemon's user."
    )
    operator: tuple[Annotated[str, Field(min_length=1)], ...] = Field(
        default=(), description="Users and groups that may run operations but not change definitions. Default: none."
    )


class Security(Settings):
    """Authentication and access control."""

    mode: Annotated[Literal["curve", "open"], PUBLIC] = Field(
        default="curve",
        description="curve: encrypt traffic between nodes and authenticate each node by its key. open: no encryption "
        "or authentication, loopback addresses only. Default curve.",
        examples=["curve"],
    )
    key: KeyFile | None = Field(
        default=None,
        description="Key pair generated by `covey node init`, which identifies the node to its peers. Required unless "
        "`mode: open`. Default with a `cluster` section: node.key in the state directory, generated at first start.",
        examples=[{"file": "n1.key"}],
    )
    roles: Annotated[Roles, PUBLIC] = Field(
        default_factory=Roles, description="Roles of local users. All others are read-only."
    )

    @model_validator(mode="after")
    def _require_key_for_curve(self) -> Self:
        if self.mode == "curve" and self.key is None:
            hint = "write key: {file: NAME.key} (see `covey node init`)\nor mode: open, for loopback only"
            text = "'security' has no 'key', and mode: curve needs one"
            repair = Repair("key: {file: n1.key}", how="add")
            raise validation_error("config.missing", text, hint, at_key=True, repair=repair)
        return self


class Liveness(Settings):
    """Failure detection."""

    interval: Annotated[Duration, between("100ms", "60s")] = Field(
        default=as_written("1s"),
        description="Heartbeat interval, 100ms to 60s. Default 1s, which detects a failed peer within 5s.",
        examples=["1s"],
    )


class ControllerSettings(Settings):
    """Settings of one resource controller."""

    enabled: bool = Field(default=True, description="Whether to run the controller. Default true.")
    poll: Annotated[Annotated[Duration, between("100ms", "1d")] | None, PUBLIC] = Field(
        default=None,
        description="Polling interval for dynamic attributes, 100ms to 1d. Default: from each class description.",
    )
    discover: Annotated[Annotated[Duration, between("1s", "7d")] | None, PUBLIC] = Field(
        default=None,
        description="Discovery interval, 1s to 7d. Default: from each class description.",
    )
    memory: Annotated[Annotated[Size, between("16MiB", "1000GiB")] | None, PUBLIC] = Field(
        default=None,
        description="Memory limit of a third-party controller, 16MiB to 1000GiB. It is restarted if it exceeds the "
        "limit. Not applied to built-in controllers or with `isolation: inline`. Default 1GiB.",
    )
    options: dict[str, Any] = Field(
        default={},
        description="Controller-specific options. Apply changes with `covey reload`. Default: none.",
    )


class ComponentSettings(Settings):
    """Settings of one plugin component."""

    enabled: bool = Field(default=True, description="Whether to run the component. Default true.")
    options: dict[str, Any] = Field(
        default={},
        description="Component-specific options. Apply changes with `covey reload`. Default: none.",
    )


class AnyOptions(BaseModel):
    """Accepts any options, for plugins whose model is unknown until they are loaded."""

    model_config = ConfigDict(extra="allow")


class NodeConfig(Settings, ConditionalDefaults):
    """A validated node configuration."""

    node: NodeSection = Field(description="This node.", examples=[{"name": "n1", "adapters": ["127.1.0.1/16"]}])
    security: Security = Field(description="Authentication and access control.", examples=[{"key": {"file": "n1.key"}}])
    cluster: ClusterSection | None = Field(
        default=None,
        description="The cluster to bootstrap or enrol in. With it, `node` and `security` are optional. Default: none, "
        "so the node waits for `covey cluster define` or `covey node define`.",
        examples=[{"name": "prod", "servers": ["db1", "db2", "db3"], "secret": {"file": "cluster.secret"}}],
    )
    isolation: Annotated[Literal["process", "inline"], PUBLIC] = Field(
        default="process",
        description="process: run each component in its own process. inline: run all in one process, for tests, labs "
        "and small hosts. Default process, which isolates component failures.",
    )
    lab: bool = Field(
        default=False,
        description="Allow `covey lab cut` to partition this node. Loopback addresses only. Default false.",
    )
    registry: RegistrySection = Field(default_factory=RegistrySection, description="The registry's engine.")
    liveness: Annotated[Liveness, PUBLIC] = Field(default_factory=Liveness, description="Failure detection.")
    log: Annotated[LogSection, PUBLIC] = Field(default_factory=LogSection, description="The log's level and format.")
    controllers: dict[str, ControllerSettings] = Field(
        default_factory=dict,
        description="Resource controller settings, by name. They override those of the cluster file, key by key. "
        "Unlisted controllers run with the cluster's settings or their defaults.",
    )
    components: dict[str, ComponentSettings] = Field(
        default_factory=dict,
        description="Plugin component settings, by name. Unlisted components run with their defaults, except opt-in "
        "ones. Core components have no settings here.",
    )
    middleware: Annotated[list[str], PUBLIC] = Field(
        default_factory=list,
        description="Names of the middleware for third-party controllers and components, outermost first. They fail to "
        "start if one is missing or broken. Default: none.",
        examples=[["opentelemetry"]],
    )
    _directory: Path = PrivateAttr(default_factory=Path.cwd)
    _file: Path | None = PrivateAttr(default=None)
    _files_by_setting: dict[str, str] = PrivateAttr(default_factory=dict)
    _is_default_name: bool = PrivateAttr(default=False)

    @staticmethod
    def with_defaults(data: Any, directory: Path) -> Any:
        """Add the settings that a file with a `cluster` section may omit."""
        return with_cluster_defaults(data, directory)

    @staticmethod
    def suggest_default(path: tuple[str | int, ...]) -> str:
        """Return a hint to add a `cluster` section if that would give the missing key at `path` a default, or ""."""
        cluster_defaults = with_cluster_defaults({"cluster": {}}, Path.cwd())
        if _get_nested(cluster_defaults, *map(str, path)) is None:
            return ""
        return "add a 'cluster:' section (name, servers, secret)"

    def model_post_init(self, context: Any) -> None:
        """Record the file's location, for resolving relative paths and for reloading."""
        self._directory = (context or {}).get("folder", self._directory)
        self._file = (context or {}).get("file")
        self._files_by_setting = (context or {}).get("files_by_setting", {})
        if written := (context or {}).get("written"):
            self._is_default_name = "name" not in written.get("node", {})

    @property
    def is_default_name(self) -> bool:
        """Whether the file gives no `node.name`, so that it is the host name."""
        return self._is_default_name

    @property
    def file(self) -> Path | None:
        """The configuration file, or None if not loaded from a file."""
        return self._file

    @property
    def files_by_setting(self) -> dict[str, str]:
        """The node file or the drop-in that has set each setting, by its dotted name."""
        return self._files_by_setting

    @property
    def generates_key(self) -> bool:
        """Whether the daemon creates the key file at its first start."""
        key = self.security.key
        in_state_dir = key is not None and key.file == self.node.state_dir / GENERATED_KEY
        return self.cluster is not None and self.security.mode == "curve" and in_state_dir

    @property
    def is_standalone(self) -> bool:
        """Whether the node forms a cluster by itself and admits no other node."""
        return self.cluster is not None and self.cluster.is_standalone

    @property
    def needs_no_address(self) -> bool:
        """Whether the node listens on no address, as long as its cluster has no other node."""
        return self.is_standalone and self.node.adapters == "auto"

    @property
    def directory(self) -> Path:
        """The base directory for relative paths."""
        return self._directory


class Checks(TypedDict, total=False):
    """What a node file is validated against. A check whose entry is missing or None is skipped.

    `controllers`, `components` and `identity_sources` list what is installed, `check_key` validates the key file, and
    `options_of` supplies controller option models. The options of the `cluster_controllers` may be incomplete, because
    they only override those of the cluster. `check_middleware` returns an error if a name cannot be used.
    With `allows_missing_plugins`, settings for a plugin that is not installed are only a warning. The
    `shipped_plugins` count as installed.
    """

    controllers: Collection[str] | None
    components: ComponentModels | None
    identity_sources: Collection[str] | None
    check_key: KeyCheck | None
    check_middleware: MiddlewareCheck | None
    options_of: OptionsOf | None
    cluster_controllers: ClusterControllers | None
    shipped_plugins: ShippedPlugins | None
    allows_missing_plugins: bool | None


def load_node(
    path: str | os.PathLike[str], *, env: Mapping[str, str] | None = None, **checks: Unpack[Checks]
) -> NodeConfig:
    """Like `check_node`, but return the configuration or raise `InvalidFile`."""
    context = dict.fromkeys(Checks.__optional_keys__) | checks
    return load(path, NodeConfig, env=env, context=context, check=cross_field_problems, drop_ins=True)


def check_node(
    path: str | os.PathLike[str],
    *,
    env: Mapping[str, str] | None = None,
    host_check: HostCheck | None = None,
    **checks: Unpack[Checks],
) -> list[Finding]:
    """Validate a node configuration and return the findings in file order.

    `env` supplies `${env:…}` and defaults to the process environment. `host_check` compares a valid file with the host.
    """
    context: dict[str, Any] = dict.fromkeys(Checks.__optional_keys__) | checks
    config, findings = read(path, NodeConfig, env=env, context=context, check=cross_field_problems, drop_ins=True)
    if config is None or host_check is None:
        return findings
    context["config"] = config
    on_host = read(path, NodeConfig, env=env, context=context, check=host_check, drop_ins=True)[1]
    return sort_findings([*findings, *on_host])


def cross_field_problems(data: Any, context: Mapping[str, Any]) -> Iterator[Problem | Part]:
    """Run the cross-field checks on data of any shape."""
    if _get_nested(data, "covey") is not None and _get_nested(data, "node") is None:
        message = "this is not a node file: 'covey' starts a cluster file or a controller's description"
        hint = "check a cluster file with `covey cluster apply FILE --plan`"
        yield Problem(("covey",), "unknown_key", message, hint, at_key=True, wrong_file=True)
    adapters, mode = _get_nested(data, "node", "adapters"), _get_nested(data, "security", "mode")
    yield from _duplicate_addresses(adapters)
    if _get_nested(data, "lab") is True:
        yield from _non_loopback_addresses(adapters, "lab: true")
    if mode == "open":
        yield from _non_loopback_addresses(adapters, "mode: open")
    elif context.get("check_key") is not None:
        key = _get_nested(data, "security", "key", "file")
        generated = _get_nested(data, "cluster") is not None and key == generated_key_path(data)
        yield from _key_file_problems(key, context, is_generated=generated)
    yield from cluster_problems(data, context)
    yield from registry_problems(_get_nested(data, "registry"), context)
    yield from _unknown_users(_get_nested(data, "security", "roles"))
    yield from _middleware_problems(_get_nested(data, "middleware"), context.get("check_middleware"))
    if context.get("controllers") is not None:
        yield from _uninstalled_plugins("controller", data, context["controllers"], context)
    if context.get("options_of") is not None:
        yield from _controller_options(data, context)
    if (models := context.get("components")) is not None:
        yield from _uninstalled_plugins("component", data, models, context)
        for name, options in _plugin_options(_get_nested(data, "components")):
            yield from option_checks("component", name, options, lambda name: models.get(name, AnyOptions))


def _duplicate_addresses(adapters: Any) -> Iterator[Problem]:
    first_index: dict[Address, int] = {}
    for index, address in _parse_addresses(adapters):
        if address in first_index:
            message = f"{address} is listed twice, as items {first_index[address] + 1} and {index + 1}"
            repair = Repair(how="drop", sure=adapters[index] == adapters[first_index[address]])
            path = ("node", "adapters", index)
            yield Problem(path, "duplicate_address", message, "keep one of them", repair=repair)
        first_index.setdefault(address, index)


_LOOPBACK_ALTERNATIVES = {"mode: open": "or use mode: curve with a key", "lab: true": "or remove lab: true"}


def _non_loopback_addresses(adapters: Any, setting: str) -> Iterator[Problem]:
    example = "[127.1.0.1/16]"
    if adapters == "auto":
        message = f"'auto' may select non-loopback addresses, but {setting} requires loopback"
        hint = f"list the addresses: {example}, {_LOOPBACK_ALTERNATIVES[setting]}"
        yield Problem(("node", "adapters"), "not_loopback", message, hint, repair=Repair(example))
    free = (f"127.{number}.0.1/16" for number in range(1, 255) if f"127.{number}.0.1" not in str(adapters))
    for index, address in _parse_addresses(adapters):
        if not address.is_loopback:
            message = f"{address} is not a loopback address, but {setting} requires loopback"
            replacement = next(free, "::1/128")
            hint = f"use 127.0.0.0/8 or ::1, for example {replacement}, {_LOOPBACK_ALTERNATIVES[setting]}"
            yield Problem(("node", "adapters", index), "not_loopback", message, hint, repair=Repair(replacement))


def _key_file_problems(value: Any, context: Mapping[str, Any], *, is_generated: bool) -> Iterator[Problem]:
    if not isinstance(value, str) or not value or "\0" in value:
        return  # The model reports an invalid path.
    file = resolve_path(value, context.get("folder", Path.cwd()))
    with source_of(file) as source:
        problem = context["check_key"](source) if source else None
    if problem is None or (is_generated and isinstance(problem, KeyMissing)):
        return
    path = ("security", "key", "file")
    if isinstance(problem, KeyMode) and is_repairable_key(file, is_generated=is_generated):
        yield Problem(path, problem.code, problem.message, "the node repairs the mode when it starts", "warning")
    else:
        yield Problem(path, problem.code, problem.message, problem.hint)


def _unknown_users(roles: Any) -> Iterator[Problem]:
    """Warn about unknown users and groups. A deleted account must not prevent startup."""
    for role in ("admin", "operator"):
        names = _get_nested(roles, role)
        for index, name in enumerate(names if isinstance(names, list) else ()):
            if isinstance(name, str) and name and uids_of(name) is None:
                similar = closest_match(name, known_names())
                hint = f"did you mean '{similar}'?" if similar else "write the name of a local user or group"
                message = f"unknown user or group {quoted(name)}; the entry is ignored"
                path, repair = ("security", "roles", role, index), Repair(similar) if similar else None
                yield Problem(path, "unknown_user", message, hint, "warning", repair=repair)


def _middleware_problems(names: Any, check: MiddlewareCheck | None) -> Iterator[Problem]:
    """Yield an error for each repeated middleware name, and a warning for each name that `check` finds unusable.

    An unusable name is only a warning, because a broken package must not keep the node from starting.
    """
    for index, name in enumerate(names if isinstance(names, list) else ()):
        if not isinstance(name, str):
            continue  # The model reports it.
        path = ("middleware", index)
        if name in names[:index]:
            message = f"middleware {quoted(name)} is listed twice"
            yield Problem(path, "duplicate_middleware", message, "keep one of them", repair=DROP)
        elif check is not None and (error := check(name)):
            message = f"third-party controllers and components will not start: {error.message}"
            yield Problem(path, "unusable_middleware", message, error.hint, "warning")


_NOT_INSTALLED = {
    "controller": ("unknown_controller", "controller"),
    "component": ("unknown_component", "plugin component"),
}


def _uninstalled_plugins(
    kind: str, data: Any, installed: Collection[str], context: Mapping[str, Any]
) -> Iterator[Problem]:
    code, noun = _NOT_INSTALLED[kind]
    settings = _get_nested(data, f"{kind}s")
    for name in settings if isinstance(settings, dict) else ():
        if name in installed or name in _look_up_on_node("shipped_plugins", data, context):
            continue
        path, hint = (f"{kind}s", name), suggestion_hint(name, installed)
        message = f"no {noun} {quoted(name)} is installed"
        if _get_nested(settings, name, "enabled") is False:
            message += ", so disabling it has no effect"
            yield Problem(path, code, message, hint, "warning", at_key=True, repair=DROP)
        elif context.get("allows_missing_plugins"):
            yield Problem(path, code, f"{message}, so it counts as failed", hint, "warning", at_key=True)
        elif broken := explain_broken_plugins():  # The entry may be right, so offer no repair.
            yield Problem(path, code, message, f"{hint} ({broken})".lstrip(), at_key=True)
        else:
            repair = closest_repair(name, set(installed) - set(settings)) or DROP
            yield Problem(path, code, message, hint, at_key=True, repair=repair)


def _look_up_on_node(check: str, data: Any, context: Mapping[str, Any]) -> Collection[str]:
    """Return the names that a function among the `Checks` finds in the file's state directory."""
    state_dir = _get_nested(data, "node", "state_dir") or SYSTEM_STATE_DIR
    lookup: Callable[[Path], Collection[str]] | None = context.get(check)
    if lookup is None or not isinstance(state_dir, str) or "\0" in state_dir:
        return ()
    return lookup(resolve_path(state_dir, context.get("folder", Path.cwd())))


def _plugin_options(settings: Any) -> list[tuple[str, Any]]:
    return [(name, _get_nested(settings, name, "options")) for name in settings] if isinstance(settings, dict) else []


def _controller_options(data: Any, context: Mapping[str, Any]) -> Iterator[Any]:
    """Check the options of controllers, which may be partial if they can override those of a cluster."""
    configured = [entry for entry in _plugin_options(_get_nested(data, "controllers")) if entry[1]]
    in_cluster = _look_up_on_node("cluster_controllers", data, context) if configured else ()
    for name, options in configured:
        partial = name in in_cluster
        if not partial and _get_nested(data, "cluster") is not None:
            # A new host must be able to start with an override, to get the cluster's settings at its first join.
            missing = _first_missing_option(options, context["options_of"](name), context)
            if partial := bool(missing):
                message = f"{quoted(missing)} is missing, so the controller works only if the cluster file sets it"
                path = ("controllers", name, "options")
                yield Problem(path, "missing", message, "add it here or there", "warning", at_key=True)
        yield from option_checks("controller", name, options, context["options_of"], partial=partial)


def _first_missing_option(options: Any, model: type[BaseModel] | None, context: Mapping[str, Any]) -> str:
    try:
        (model or AnyOptions).model_validate(options, context=dict(context))
    except ValidationError as error:
        return next((".".join(map(str, each["loc"])) for each in error.errors() if each["type"] == "missing"), "")
    return ""


def option_checks(
    kind: str, name: str, options: Any, options_of: OptionsOf, *, partial: bool = False, shared: bool = False
) -> Iterator[Any]:
    """Yield what the loader must check in a plugin's options. `shared` ones are stored in the registry.

    A model can add to that with the class methods `cross_field_checks` and `literal_secrets`, which take plain data.
    """
    if not options or not isinstance(options, dict):
        return  # The model reports options that are not a mapping.
    path, model = (f"{kind}s", name, "options"), options_of(name)
    if model is None:
        message = f"the {kind} {quoted(name)} has no options"
        yield Problem(path, "no_options", message, "remove it", at_key=True, repair=DROP)
        return
    yield Part(path, model, partial)
    for result in getattr(model, "cross_field_checks", lambda _: ())(options):
        if not (partial and isinstance(result, Problem)):
            located = result._replace(path=(*path, *result.path))
            yield located._replace(partial=partial) if isinstance(result, Part) else located
    for secret in getattr(model, "literal_secrets", lambda _: ())(options) if shared else ():
        message = f"{quoted(str(secret[-1]))} is sensitive, and every operator can read the cluster's settings"
        yield Problem((*path, *secret), "cluster.literal_secret", message, f"{SECRET_FILE_HINT} on each node")


def _parse_addresses(adapters: Any) -> Iterator[tuple[int, Address]]:
    """Yield the index and IP address of each entry that has one."""
    for index, adapter in enumerate(adapters if isinstance(adapters, list) else ()):
        try:
            yield index, ipaddress.ip_address(str(adapter).partition("/")[0])
        except ValueError:
            continue


def _get_nested(data: Any, *path: str) -> Any:
    for part in path:
        data = data.get(part) if isinstance(data, dict) else None
    return data
