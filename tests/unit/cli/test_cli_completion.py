"""Shell completion, tested by setting the environment variables that each shell would set."""

import pytest

SHELLS = ("bash", "zsh", "fish")


def complete(covey, shell: str, line: str) -> set[str]:
    """Return the completions of the last word; those that the shell expands itself appear as `<kind>`."""
    words = line.split(" ")
    current_word = words[-1] if shell == "fish" else str(len(words) - 1)
    environment = {"_COVEY_COMPLETE": f"{shell}_complete", "COMP_WORDS": line, "COMP_CWORD": current_word}
    lines = covey(env=environment).stdout.splitlines()
    if shell == "zsh":  # Each completion has three lines: kind, value and description.
        completions = zip(lines[::3], lines[1::3], strict=True)
    else:
        completions = (tuple(output_line.partition("\t")[0].split(",")) for output_line in lines)  # type: ignore[assignment]
    return {word if kind == "plain" else f"<{kind}>" for kind, word in completions}


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("covey re", {"registry", "resource", "response", "reload"}),
        ("covey registry def", {"define-server"}),
        ("covey registry get --cons", {"--consistency"}),
        ("covey -o ", {"table", "json", "yaml"}),
        ("covey --state ", {"<dir>"}),
        ("covey --state lab/n1 node mo", {"move", "modify"}),
        ("covey config check ", {"<file>"}),
        ("covey tap r", {"read"}),
        ("covey cluster wait-for r", {"ready"}),
    ],
)
def test_matching_completions_are_offered(shell: str, line: str, expected: set[str], covey) -> None:
    assert complete(covey, shell, line) == expected


@pytest.mark.parametrize("shell", SHELLS)
def test_completion_script_is_printed_for_each_shell(shell: str, covey) -> None:
    script = covey(env={"_COVEY_COMPLETE": f"{shell}_source"}).stdout
    assert f"_COVEY_COMPLETE={shell}_complete" in script
