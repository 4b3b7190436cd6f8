"""The program that renders templates, in a process that a runaway template can end without harm.

It reads a JSON line with a `RenderRequest` for each template, and prints a line `[text, error, warnings]`.
It runs as a script and imports nothing of covey, so that it starts quickly.
"""

import json
import re
import resource
import runpy
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, MappingView, Sequence
from contextlib import suppress
from functools import cache, lru_cache, wraps
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from jinja2 import (
    ChainableUndefined,
    FunctionLoader,
    StrictUndefined,
    Template,
    TemplateSyntaxError,
    Undefined,
    meta,
    nodes,
)
from jinja2.sandbox import SandboxedEnvironment

ANSIBLE_HINT = "`Syntax: ansible` renders it as Ansible does"
FALSE_WORDS = ("no", "off", "false")
HEADER = "#jinja2:"
"""Begins a first line in which a template for Ansible sets options of Jinja2."""

ANSIBLE_NAME = re.compile(r"ansible_(?!managed$)\w+|groups|group_names|hostvars|inventory_hostname_short|omit")

MAX_WARNING_SECONDS = 0.3
"""The CPU time after which the search for warnings ends."""


class RenderRequest(NamedTuple):
    """`stand_ins` is None for a real rendering. For a check, it names the variables whose values are made up."""

    source: str
    context: dict[str, Any]
    is_ansible: bool
    stand_ins: list[str] | None
    untyped: Sequence[str] = ()
    """The stand-ins whose real values may be of any type, and so may have any field."""


class _SortedSet(set[Any]):
    """A set whose order does not depend on the hashes of strings, which differ in each process."""

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__(), key=repr))

    def __repr__(self) -> str:
        return "{" + repr(list(self))[1:-1] + "}"


def _stable(value: Any) -> Any:
    is_unstable = type(value) is set and not all(isinstance(item, int | float) for item in value)
    return _SortedSet(value) if is_unstable else value


class _Sandbox(SandboxedEnvironment):
    """Only a subtraction or a method can give a template a set."""

    intercepted_binops = frozenset("-")

    def call_binop(self, *arguments: Any) -> Any:
        return _stable(super().call_binop(*arguments))

    def call(self, /, *arguments: Any, **keywords: Any) -> Any:
        return _stable(super().call(*arguments, **keywords))


class _ChainableStrictUndefined(StrictUndefined):
    """Lets `a.b.c | default(1)` work if `a` is undefined."""

    __getattr__ = ChainableUndefined.__getattr__
    __getitem__ = ChainableUndefined.__getitem__  # type: ignore[assignment]


class _MissingLabel(StrictUndefined):
    """Is false and equals no text, so that a node without the label cannot break a filter. Printing it is an error."""

    __eq__ = Undefined.__eq__  # type: ignore[assignment]
    __ne__ = Undefined.__ne__  # type: ignore[assignment]
    __hash__ = Undefined.__hash__  # type: ignore[assignment]
    __bool__ = Undefined.__bool__  # type: ignore[assignment]


class _Labels(dict[str, str]):
    def __missing__(self, key: str) -> Undefined:
        return _MissingLabel(f"the node has no label {key!r}")


class _Node(dict[str, Any]):
    """A node whose `labels` are found only by name, so that a template that prints all keys does not depend on them."""

    def __init__(self, fields: dict[str, Any]) -> None:
        super().__init__(fields)
        self.labels = _Labels(self.pop("labels"))

    def get(self, key: str, default: Any = None) -> Any:
        return self.labels if key == "labels" else super().get(key, default)


class _Value(str):
    """The text of a `value` that is not a string."""

    value: Any

    def __str__(self) -> str:
        return self


class _FalseWord(str):
    __slots__ = ()

    def __bool__(self) -> bool:
        return False


def _check_printable(value: Any, allows_mappings: bool = False) -> Any:
    """Refuse what would be printed as a memory address, as the word Undefined, or as a Python dict."""
    if isinstance(value, Undefined):
        return str(value)
    if isinstance(value, dict) and not allows_mappings:
        raise TypeError("a mapping cannot be printed; add `| tojson`, or write {file: PATH} for a secret")
    if isinstance(value, list | tuple | dict):
        for item in value.values() if isinstance(value, dict) else value:
            _check_printable(item, allows_mappings)
    elif isinstance(value, Iterator) or callable(value):
        raise TypeError("a function or an iterator cannot be printed; call it, or add `| join` or `| list`")
    return value


def _print_as_ansible(value: Any) -> str:
    if isinstance(value, str):
        return value
    text = _Value("" if value is None else _check_printable(_as_lists(value), allows_mappings=True))
    text.value = value
    return text


def _as_lists(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _as_lists(item) for key, item in value.items()}
    return list(map(_as_lists, value)) if isinstance(value, list | tuple | MappingView) else value  # type: ignore[arg-type]


def _join_as_ansible(output: Iterable[str]) -> Any:
    """Return the result of a macro or a block. One that has printed a single value keeps its type."""
    parts = list(output)
    if len(parts) == 1 and isinstance(parts[0], _Value):
        return parts[0].value
    return "".join(parts) if parts else None


@cache
def _load_sibling(name: str) -> dict[str, Any]:
    """Run a Python file from this directory without importing covey, and return its global names."""
    return runpy.run_path(str(Path(__file__).with_name(name)))


def _ansible_additions() -> dict[str, Any]:
    return _load_sibling("ansible_filters.py")


def _as_in_ansible(function: Callable[..., Any], takes_undefined: bool) -> Callable[..., Any]:
    """Make a filter return a list instead of an iterator, and name an undefined input instead of misreading it."""

    @wraps(function)
    def call(*arguments: Any, **keywords: Any) -> Any:
        for value in (each for each in arguments[:1] if isinstance(each, Undefined) and not takes_undefined):
            str(value)
        result = function(*(list(each) if isinstance(each, MappingView) else each for each in arguments), **keywords)  # type: ignore[call-overload]
        return list(result) if isinstance(result, Iterator) else result

    return call


def _ansible_environment(header: str) -> _Sandbox:
    options = {"trim_blocks": True, "lstrip_blocks": False}
    for name, _, value in (each.replace(" ", "").partition(":") for each in header.split(",") if each.strip()):
        if name not in options or value.strip() not in ("True", "False"):
            raise TemplateSyntaxError(f"`{HEADER}` can only set {' and '.join(options)} to True or False", 0)
        options[name] = value.strip() == "True"
    environment = _Sandbox(
        undefined=_ChainableStrictUndefined,
        finalize=_print_as_ansible,
        trim_blocks=options["trim_blocks"],
        lstrip_blocks=options["lstrip_blocks"],
    )
    tables: dict[str, dict[str, Any]] = {"FILTERS": environment.filters, "TESTS": environment.tests}
    for added, table in tables.items():
        own = {name: _as_in_ansible(each, name == "mandatory") for name, each in _ansible_additions()[added].items()}
        listing = {name: _as_in_ansible(each, True) for name, each in table.items() if added == "FILTERS"}
        table.update(listing | own | {f"ansible.builtin.{name}": each for name, each in own.items()})
    environment.concat = _join_as_ansible  # type: ignore[method-assign]
    environment.globals["ansible_managed"] = "Ansible managed"
    return environment


def _refuse_other_template(name: str) -> NoReturn:
    raise ValueError(
        f"a template cannot include, import or extend another, such as {str(name)[:80]!r}, since a node gets only this "
        "one; copy the text into it, or declare that as a File of its own"
    )


@lru_cache(maxsize=16)
def _compile(source: str, is_ansible: bool) -> Template:
    if not is_ansible:
        environment = _Sandbox(
            undefined=StrictUndefined,
            keep_trailing_newline=True,
            newline_sequence="\r\n" if "\r\n" in source else "\n",
            finalize=_check_printable,
        )
    elif source.startswith(HEADER):
        header, _, source = source.removeprefix(HEADER).partition("\n")
        environment = _ansible_environment(header)
    else:
        environment = _ansible_environment("")
    del environment.filters["random"], environment.globals["lipsum"]  # The same inputs must give the same file.
    environment.loader = FunctionLoader(_refuse_other_template)
    return environment.from_string(source)


def _render(job: RenderRequest, context: dict[str, Any], max_bytes: int) -> str:
    if job.is_ansible and not re.search("{[{%#]|^" + HEADER, job.source):
        return job.source
    if "node" in context:
        context = context | {"node": _Node(context["node"]), "nodes": list(map(_Node, context["nodes"]))}
    output, is_text = bytearray(), False
    for index, part in enumerate(_compile(job.source, job.is_ansible).generate(context)):
        is_text = index > 0 or not isinstance(part, _Value)
        output += part.encode()
        if len(output) > max_bytes:
            raise ValueError(f"the output is larger than {max_bytes} bytes")
    text = output.decode()
    if job.is_ansible and is_text:  # The output ends with as many newlines as the template, or more.
        text += "\n" * (_final_newlines(job.source) - _final_newlines(text))
    return text


def _final_newlines(text: str) -> int:
    return len(text) - len(text.rstrip("\n"))


def _sorted(value: Any) -> Any:
    return json.loads(json.dumps(value, sort_keys=True))


def _variations(written: Any, path: str = "") -> Iterator[tuple[str, str, Any]]:
    """Yield each value that Ansible treats differently, with its kind, its path, and what then replaces `written`."""
    if written is None:
        yield "empty", path, ""
    elif isinstance(written, str) and written.lower() in FALSE_WORDS:
        yield "word", path, _FalseWord(written)
    elif isinstance(written, list | dict):
        base = _sorted(written)
        if isinstance(written, dict) and path and list(written) != list(base):
            yield "order", path, {key: base[key] for key in written}
        for key, item in written.items() if isinstance(written, dict) else enumerate(written):
            for kind, place, replacement in _variations(item, f"{path}.{key}".removeprefix(".")):
                varied = base.copy()
                varied[key] = replacement
                yield kind, place, varied


def _texts_in(value: Any) -> Iterator[str]:
    """Yield the strings in a value, at any depth. Ansible does not render the keys of a mapping."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _texts_in(item)


def _ansible_would_render(text: str) -> bool:
    """Return whether a text has Jinja2 tags. What Jinja2 cannot parse, such as `{{ .Name }}`, is another program's."""
    if not re.search("{[{%#]", text):
        return False
    try:
        _Sandbox().parse(text)
    except TemplateSyntaxError:
        return False
    return True


def _find_ansible_warnings(job: RenderRequest) -> Iterator[str]:
    """Yield a warning for each variable of a template that would have another value in Ansible."""
    used = meta.find_undeclared_variables(_parse(job))
    for name in sorted(used & job.context.keys()):
        if any(map(_ansible_would_render, _texts_in(job.context[name]))):
            yield f"the variable {name} is not rendered as a template, unlike in Ansible; write its value"
    for name in sorted(filter(ANSIBLE_NAME.fullmatch, used - job.context.keys())):
        yield f"{name} is defined only in Ansible; add it to Variables"


def _find_label_warnings(job: RenderRequest) -> list[str]:
    """Return a warning for each place where the template treats a node's label as a boolean or a number.

    Skip the check if a user's variable has a key `labels`. Its values need not be text, so a warning could be wrong.
    """
    user_values = [value for name, value in job.context.items() if name not in ("node", "nodes")]
    if "labels" not in job.source:
        return []
    if '"labels":' in json.dumps(user_values):  # Searching the JSON text finds the key at any depth.
        return []
    return list(_load_sibling("label_tests.py")["find_label_warnings"](_parse(job)))


def _find_warnings(job: RenderRequest, text: str, max_bytes: int) -> Iterator[str]:
    """Yield what the author of a template may not have meant. Each suspect value is tried as Ansible would see it."""
    if job.is_ansible:
        yield from _find_ansible_warnings(job)
        return
    broken_command = re.compile(r"\\\r?\n[ \t\r]*\n")
    if len(broken_command.findall(text)) > len(broken_command.findall(job.source)):
        tag = re.search(r"\\(\s*{%.*%})?\r?\n(?=.*{%)", job.source)
        line = job.source.count("\n", 0, tag.end() if tag else 0) + 1
        yield f"line {line}: a block leaves a blank line after a backslash, which ends the command; {ANSIBLE_HINT}"
    deadline = time.process_time() + MAX_WARNING_SECONDS
    for kind, path, context in _variations(job.context):
        if time.process_time() > deadline:
            yield f"it has too many variables to try them all, so {path} and those after it were not checked"
            return
        with suppress(Exception):  # A value with which the template fails is not what it means.
            varied = _render(job, context, max_bytes)
            if kind == "order" and varied != text:
                yield f"the keys of {path} are used in sorted order, not as written; {ANSIBLE_HINT}"
            elif kind == "word" and varied != text:
                yield f"{path} is a word, and so counts as true; write true or false, or {ANSIBLE_HINT}"
            elif kind == "empty" and varied.count("None") < text.count("None"):
                yield f"{path} is empty, and is printed as None; write '', or {ANSIBLE_HINT}"


def _describe(error: Exception, job: RenderRequest) -> str:
    line, message = _line_of(error, job), re.sub(r"^_(?=\w+\(\))", "", str(error)[:300])
    if isinstance(error, TemplateSyntaxError):
        message = str(error.message)
    elif isinstance(error, MemoryError):
        message = "it needs too much memory"
    if not job.is_ansible and (unknown := re.match(r"No (?:filter|test) named '(.+)'|'(\w+)' is undefined", message)):
        known = {*_ansible_additions()["FILTERS"], *_ansible_additions()["TESTS"]} if unknown[1] else set()
        name = (unknown[1] or unknown[2]).removeprefix("ansible.builtin.")
        if name in (known or ("ansible_managed", "inventory_hostname")):
            message = f"{message.rstrip('.')}; `Syntax: ansible` has it"
    return f"line {line}: {message}" if line else message


def _line_of(error: Exception, job: RenderRequest) -> int | None:
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == "<template>"]
    header_lines = 1 if job.is_ansible and job.source.startswith(HEADER) else 0
    if isinstance(error, TemplateSyntaxError):
        return error.lineno + header_lines
    if frames and frames[-1].lineno is not None:
        return frames[-1].lineno + header_lines
    return None


def _parse(job: RenderRequest) -> nodes.Template:
    return _compile(job.source, job.is_ansible).environment.parse(job.source)


def _may_be_due_to_stand_ins(error: Exception, job: RenderRequest) -> bool:
    """Once a stand-in has been used for more than printing, only a name outside all branches is surely undefined."""
    if not job.stand_ins or isinstance(error, TemplateSyntaxError):
        return False
    tree, last_line = _parse(job), _line_of(error, job) or sys.maxsize
    outputs = [each for output in tree.find_all(nodes.Output) for each in output.nodes]
    owners = [each.node for each in outputs if isinstance(each, nodes.Getattr)]
    typed_owners = [each for each in owners if isinstance(each, nodes.Name) and each.name not in job.untyped]
    printed = {id(each) for each in (*outputs, *typed_owners)}
    lines = [
        each.lineno for each in tree.find_all(nodes.Name) if each.name in job.stand_ins and id(each) not in printed
    ]
    if not lines or (min(lines) > last_line and not tree.find(nodes.Macro)):
        return False
    undefined = re.fullmatch(r"'(\w+)' is undefined", str(error))
    branches = [*tree.find_all((nodes.If, nodes.CondExpr, nodes.Or, nodes.And))]
    branches += [loop for loop in tree.find_all(nodes.For) if loop.test]
    conditional = {(name.name, name.lineno) for branch in branches for name in branch.find_all(nodes.Name)}
    assigned = {name.name for branch in branches for name in branch.find_all(nodes.Name) if name.ctx == "store"}
    return undefined is None or undefined[1] in assigned or (undefined[1], _line_of(error, job)) in conditional


def _run(job: RenderRequest, cpu_seconds: float, max_bytes: int) -> tuple[str | None, str | None, list[str]]:
    try:
        text = _render(job, job.context if job.is_ansible else _sorted(job.context), max_bytes)
    except Exception as error:
        if _may_be_due_to_stand_ins(error, job):
            # The plan renders it with each node's real values. These warnings need no rendering.
            about_ansible = list(_find_ansible_warnings(job)) if job.is_ansible else []
            return "", None, [*_find_label_warnings(job), *about_ansible]
        return None, _describe(error, job), []
    if job.stand_ins is None:
        return text, None, []
    signal.setitimer(signal.ITIMER_PROF, 2 * cpu_seconds)  # The search renders it again, which must not fail it.
    return "", None, [*_find_label_warnings(job), *_find_warnings(job, text, max_bytes)]


def main(cpu_seconds: float, memory_bytes: int, output_bytes: int) -> None:
    """Render each template of the input within these limits."""
    resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, memory_bytes))
    for line in sys.stdin:
        signal.setitimer(signal.ITIMER_PROF, cpu_seconds)  # The signal is not handled, so it also ends a loop in C.
        print(json.dumps(_run(RenderRequest(*json.loads(line)), cpu_seconds, output_bytes)), flush=True)


if __name__ == "__main__":
    main(*map(json.loads, sys.argv[1:]))
