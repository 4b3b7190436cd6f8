"""The program that renders templates, in a process that a runaway template can end without harm.

It reads a JSON line `[source, context]` for each template, and prints a line `[text, error]`. Without a context, it
only compiles the template. It runs as a script and imports nothing of covey, so that it starts quickly.
"""

from __future__ import annotations

import json
import resource
import signal
import sys
import traceback
from collections.abc import Iterator
from functools import lru_cache
from typing import Any

from jinja2 import StrictUndefined, Template, TemplateSyntaxError, Undefined
from jinja2.sandbox import SandboxedEnvironment


def _check_printable(value: Any) -> Any:
    """Refuse what would be printed as a memory address, as the word Undefined, or as a Python dict."""
    if isinstance(value, Undefined):
        return str(value)
    if isinstance(value, dict):
        raise TypeError("a mapping cannot be printed; add `| tojson`, or write {file: PATH} for a secret")
    if isinstance(value, list | tuple):
        for item in value:
            _check_printable(item)
    elif isinstance(value, Iterator) or callable(value):
        raise TypeError("a function or an iterator cannot be printed; call it, or add `| join` or `| list`")
    return value


@lru_cache(maxsize=16)
def _compile(source: str) -> Template:
    environment = SandboxedEnvironment(
        undefined=StrictUndefined,
        keep_trailing_newline=True,
        newline_sequence="\r\n" if "\r\n" in source else "\n",
        finalize=_check_printable,
    )
    del environment.filters["random"], environment.globals["lipsum"]  # The same inputs must give the same file.
    return environment.from_string(source)


def _render(source: str, context: dict[str, Any] | None, max_bytes: int) -> str:
    template, output = _compile(source), bytearray()
    for part in () if context is None else template.generate(context):
        output += part.encode()
        if len(output) > max_bytes:
            raise ValueError(f"the output is larger than {max_bytes} bytes")
    return output.decode()


def _describe(error: Exception) -> str:
    if isinstance(error, TemplateSyntaxError):
        return f"line {error.lineno}: {error.message}"
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == "<template>"]
    message = "it needs too much memory" if isinstance(error, MemoryError) else str(error)[:300]
    return f"line {frames[-1].lineno}: {message}" if frames else message


def main(cpu_seconds: float, memory_bytes: int, output_bytes: int) -> None:
    """Render each template of the input within these limits."""
    resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, memory_bytes))
    for line in sys.stdin:
        signal.setitimer(signal.ITIMER_PROF, cpu_seconds)  # The signal is not handled, so it also ends a loop in C.
        source, context = json.loads(line)
        try:
            response = [_render(source, context, output_bytes), None]
        except Exception as error:
            response = [None, _describe(error)]
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    main(*map(json.loads, sys.argv[1:]))
