"""Runs one fuzz target under atheris: `python -m fuzz.run TARGET SECONDS DIRECTORY [LIBFUZZER_FLAG...]`.

DIRECTORY/TARGET keeps the corpus between runs, and receives the input on which the target fails.
"""

import hashlib
import resource
import sys
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import atheris
import msgspec

with atheris.instrument_imports(include=["covey"]):
    from fuzz import harness

INPUT_TIMEOUT_SECONDS = 20
MAX_INPUT_BYTES = 128 * 1024
MAX_RESIDENT_MIB = 1024
MAX_ADDRESS_SPACE_BYTES = 2 << 30
"""This also catches a huge allocation whose pages are never touched."""

EXTREME_VALUES: list[Any] = [
    *(None, True, False, 0, 1, -1, 255, 2**31, 2**32, 2**53, -(2**63), 2**63 - 1, 2**64 - 1),
    *(0.5, 1e18, -1e308, float("inf"), float("nan")),
    *("", "x", "\0", "\N{SUPERSCRIPT TWO}", "9" * 5000, b"", b"\xff", [], [[]], [0], ["x"], {}, {"x": 0}, {0: 0}),
    msgspec.msgpack.Ext(1, b"x"),
    msgspec.Raw(b"\xa1\xff"),  # Invalid UTF-8.
    msgspec.Raw(b"\xd6\xff\0\0\0\0"),  # A timestamp.
    msgspec.Raw(b"\x81\x80\0"),  # A map as a key.
    msgspec.Raw(b"\xdd\x7f\xff\xff\xff"),  # An array that claims two billion items.
    *(msgspec.Raw(b"\x91" * depth + b"\0") for depth in (400, 1050)),
]


def mutate(data: bytes, max_size: int, seed: int) -> bytes:
    """Usually change one value of a MessagePack input, because libFuzzer cannot see into msgspec's decoder."""
    random = Random(seed)
    value = harness.unpack(data)
    if isinstance(value, list | dict) and random.random() < 0.8:
        with suppress(RecursionError):
            return harness.pack(mutate_value(value, random))[:max_size]
    return atheris.Mutate(data, max_size)


def mutate_value(value: Any, random: Random) -> Any:
    if isinstance(value, list | dict) and value and random.random() < 0.97:
        keys = list(value) if isinstance(value, dict) else range(len(value))
        # Without the weights, a field at the bottom of a large part would hardly ever be chosen.
        (key,) = random.choices(keys, [8 + min(len(harness.pack(value[key])), 500) for key in keys])
        if random.random() < 0.93:
            value[key] = mutate_value(value[key], random)
        elif random.random() < 0.5:
            del value[key]
        elif isinstance(value, list):
            value.insert(random.randrange(len(value)), value[key])
        else:
            value["unknown"] = random.choice(EXTREME_VALUES)
        return value
    if isinstance(value, bytes) and random.random() < 0.95:
        return mutate(value, 2 * len(value) + 16, random.getrandbits(32))
    if isinstance(value, str) and random.random() < 0.5:
        return atheris.Mutate(value.encode(), 4 * len(value) + 16).decode(errors="replace")
    if isinstance(value, int) and random.random() < 0.5:
        return (value + random.randint(-3, 3)) % 2**64
    return random.choice(EXTREME_VALUES)


def main(name: str, seconds: str, directory: str, *flags: str) -> None:
    if name not in harness.TARGETS:
        sys.exit(f"there is no fuzz target {name!r}; choose from {', '.join(harness.TARGETS)}")
    results = Path(directory) / name
    corpus = results / "corpus"
    corpus.mkdir(parents=True, exist_ok=True)
    # libFuzzer ends the process without any clean-up, so the scratch directory stays among the results.
    scratch = results / "scratch"
    scratch.mkdir(exist_ok=True)
    # The CLI imports modules on first use, so the seeds also run while imports are instrumented.
    with atheris.instrument_imports(include=["covey"]):
        target = harness.load_target(name)
        for data in target.seeds():
            harness.is_accepted(target, data, scratch)
    for data in [*target.seeds(), *(path.read_bytes() for path in harness.past_failures(name))]:
        (corpus / hashlib.sha1(data).hexdigest()).write_bytes(data)

    def run_input(data: bytes) -> None:
        harness.is_accepted(target, data, scratch)

    resource.setrlimit(resource.RLIMIT_AS, (MAX_ADDRESS_SPACE_BYTES, MAX_ADDRESS_SPACE_BYTES))
    options = {
        "max_total_time": max(int(seconds), 1),  # Zero would mean no limit.
        "timeout": INPUT_TIMEOUT_SECONDS,
        "rss_limit_mb": MAX_RESIDENT_MIB,
        "max_len": MAX_INPUT_BYTES,
        "len_control": 20,  # A custom mutator would otherwise switch off the preference for short inputs.
        "artifact_prefix": f"{results}/",
        "print_final_stats": 1,
    }
    arguments = [name, *(f"-{option}={value}" for option, value in options.items()), *flags, str(corpus)]
    atheris.Setup(arguments, run_input, custom_mutator=mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main(*sys.argv[1:])
