"""Finds the words of a command that are code: a program's name, a script, or an interpreter's option.

Only well-known programs are recognised. What another program or a script does with its arguments cannot be seen here.
"""

import re
from collections.abc import Iterator, Sequence

_WRAPPERS = {
    **dict.fromkeys(("busybox", "command", "eatmydata", "nohup", "setpriv", "setsid", "unshare"), ("", 0)),
    **dict.fromkeys(("chroot", "chrt", "gosu", "taskset"), ("", 1)),
    **dict.fromkeys(("doas", "env", "pkexec", "runuser", "sudo"), ("CDGRTUghpu", 0)),
    **dict.fromkeys(("ionice", "nice", "stdbuf", "time"), ("cefino", 0)),
    **dict.fromkeys(("-exec", "-execdir"), ("", 0)),
    "exec": ("cenuw", 1),
    "flock": ("Ew", 1),
    "nsenter": ("GSt", 0),
    "ssh": ("BDEFIJLORSWbceilmopw", 1),
    "systemd-run": ("EHMpu", 0),
    "timeout": ("ks", 1),
    "watch": ("n", 0),
    "xargs": ("EILPadns", 0),
}
"""Programs that run another: their short options that take a value, and the number of operands before that program."""

_SHELLS = ("sh", "ash", "bash", "csh", "dash", "fish", "ksh", "mksh", "rbash", "tcsh", "zsh")
_AWKS = ("awk", "gawk", "mawk", "nawk")

_INTERPRETERS = {
    **dict.fromkeys(_SHELLS, "Oo"),
    **dict.fromkeys(_AWKS, "Fv"),
    **dict.fromkeys(("python", "pypy"), "WX"),
    **dict.fromkeys(("lua", "node", "nodejs", "perl", "php", "ruby"), "Idr"),
    **dict.fromkeys(("chroot", "expect", "pwsh", "Rscript", "sed", "tclsh"), ""),
}
"""Programs whose first operand decides what they run, with their short options that take a value."""

_SCRIPT_OPTIONS = {
    **dict.fromkeys(("flock", "script", "sg"), "c"),
    **dict.fromkeys(("runuser", "su"), "cs"),
    **dict.fromkeys(("lua", "mariadb", "mysql", "node", "nodejs", "perl", "ruby"), "eE"),
    **dict.fromkeys(("sed", *_AWKS), "ef"),
    "env": "S",
    "psql": "cf",
    "ssh": "o",
    "systemd-run": "p",
}
"""The short options whose value is code, for programs that accept them repeatedly or after an operand."""

_LONG_SCRIPT_OPTIONS = "command|eval|execute|expression|file|property|session-command|shell|split-string"

_LONG_FLAGS = re.compile(r"--((clear|init|keep)-groups|no-[\w-]+|reset-env)")
"""Long options of wrappers that are known to take no value."""

_JOINING = ("ssh", "watch")
"""These wrappers join the program and its arguments into the script of a shell."""

_SUBCOMMANDS = ("exec", "-exec", "-execdir")
"""These wrappers follow another program, as in `docker exec`, `ip netns exec` and `find -exec`."""

_CODE_VARIABLE = re.compile(r"((LD_|BASH_|PYTHON|PERL|RUBY)\w*|ENV|NODE_OPTIONS|PATH)=")
"""Sets a variable from which a loader or an interpreter takes code."""


def code_positions(command: Sequence[str]) -> set[int]:
    """Return the positions of the words that are code."""
    programs, code = {0}, set[int]()
    for start, word in enumerate(command):
        if start - 1 in code and is_shell_script(command, start - 1):
            continue
        name = _program_name(word)
        # An unknown wrapper may come first, so an interpreter with an option counts wherever it is.
        has_option = "".join(command[start + 1 : start + 2]).startswith("-")
        if not (start in programs or word in _SUBCOMMANDS or (name in (*_INTERPRETERS, "su") and has_option)):
            continue
        code |= {start, *_find_scripts(command, start)}
        for program in _find_operands(command, start, *_WRAPPERS[name]) if name in _WRAPPERS else ():
            programs.add(program)
            code.update(position for position in range(start, program) if _CODE_VARIABLE.match(command[position]))
            if name in _JOINING:
                code.update(range(program, len(command)))
    return code


def is_shell_script(command: Sequence[str], position: int) -> bool:
    """Return whether a word is the script of `sh -c`. The next word is then only its `$0`, even if that is `--`."""
    for start, word in enumerate(command[:position]):
        is_shell = _program_name(word) in _SHELLS
        has_script = any(re.fullmatch(r"-[A-Za-z]*c[A-Za-z]*", option) for option in command[start:position])
        if is_shell and has_script and position == max(_find_operands(command, start, "Oo"), default=0):
            return True
    return False


def _find_scripts(command: Sequence[str], start: int) -> Iterator[int]:
    """Yield the positions of the words that the program at `start` interprets itself."""
    name, end = _program_name(command[start]), len(command)
    if name in _INTERPRETERS:
        script = max(_find_operands(command, start, _INTERPRETERS[name]), default=end - 1)
        yield from (position for position in range(start, script + 1) if not _is_data(name, command, position))
    if name in _SCRIPT_OPTIONS:
        option = re.compile(rf"-[A-Za-z]*[{_SCRIPT_OPTIONS[name]}]|--({_LONG_SCRIPT_OPTIONS})(?![\w-])")
        for position in range(start + 1, end):
            if command[position] == "--" and name in _WRAPPERS:
                return
            if match := option.match(command[position]):
                yield position + 1 if match.end() == len(command[position]) else position


def _find_operands(command: Sequence[str], start: int, value_options: str, skipped: int = 0) -> Iterator[int]:
    """Yield each position at which a program may find its first operand after the `skipped` ones.

    There can be several, because it is not known whether a long option takes the next word as its value.
    """
    takes_value = re.compile(f"[-+][^-{value_options}]*[{value_options}]" if value_options else "(?!)")
    takes_assignments = _program_name(command[start]) in ("env", "sudo")
    uncertain = 0
    for position in range(start + 1, len(command)):
        previous, word = command[position - 1 : position + 1]
        is_value = position > start + 1 and takes_value.fullmatch(previous)
        if is_value or word.startswith(("-", "+")) or (takes_assignments and re.match(r"\w+=", word)):
            continue
        uncertain += bool(re.fullmatch(r"--[\w-]+", previous) and not _LONG_FLAGS.fullmatch(previous))
        if skipped:
            skipped -= 1
            continue
        yield position
        if not uncertain:
            return
        uncertain -= 1


def _is_data(interpreter: str, command: Sequence[str], position: int) -> bool:
    return interpreter in _AWKS and command[position - 1] in ("-v", "-F")


def _program_name(word: str) -> str:
    """Return the name without its directory and version: `python` for `/usr/bin/python3.11`."""
    return word.rpartition("/")[2].rstrip("0123456789.")
