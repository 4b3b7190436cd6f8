"""Suggests what to run instead of a command that does not exist."""

from collections.abc import Collection, Sequence

from covey.config.hints.suggestions import closest_match

_ADVICE = {
    ("controller", "controllers"): "Controllers are plugins: see `covey plugin ls` and `covey resource classes`.",
    ("service", "services"): "See `covey bus services`, `covey failover ls` or `covey resource ls Service`.",
    ("alert", "alerts"): "Conditions raise alerts: see `covey condition ls`.",
    ("job", "jobs"): "Jobs are in queues: see `covey queue ls`.",
    ("describe",): "`covey call SERVICE describe` lists a service's methods.",
    ("trace", "sniff", "capture"): "`covey tap` shows the messages on the bus.",
    ("node stop", "node kill", "node down", "node shutdown"): (
        "Stop the daemon with Ctrl-C, `systemctl stop covey` or `covey lab stop NODE`. "
        "`covey node offline` takes a node out of its cluster, and leaves the daemon running."
    ),
    ("node join", "cluster join"): "Use a `cluster:` section in the node file, or `covey node define`.",
    ("node leave", "cluster leave"): "Use `covey node offline`, or `covey node undefine` to leave for good.",
    ("cluster rollout cancel", "cluster rollout abort", "cluster rollout stop", "cluster rollout undo"): (
        "Apply a correction, or go back with `covey cluster rollback VERSION`; see `covey cluster history`."
    ),
    ("plugin install", "plugin add"): "Install its package with pip into covey's environment, and run `covey reload`.",
}
"""By the words after `covey`, the advice for tasks that are done elsewhere."""

_SYNONYMS = (
    ("ls", "list"),
    ("define", "new", "put", "create", "add"),
    ("undefine", "delete", "revoke", "remove", "rm", "del"),
    ("show", "why", "status", "get", "describe", "info", "inspect"),
    ("modify", "set", "put", "edit", "update"),
    ("online", "start", "up"),
    ("offline", "stop", "down"),
    ("block", "disable"),
    ("unblock", "enable"),
)
"""Verbs for the same task. The first one that a group has is suggested."""


def suggest_command(group: Sequence[str], words: Sequence[str], known: Collection[str]) -> str:
    """Return advice for the unknown command `covey GROUP... WORDS...`, or "".

    `words[0]` is the unknown name, and `known` has the names of the group's real commands.
    """
    name = words[0]
    if name == "help":
        return f"Run `{' '.join(['covey', *group, *words[1:], '--help'])}`."
    for commands, advice in _ADVICE.items():
        if " ".join([*group, name]) in commands:
            return advice
    synonyms = [verb for verbs in _SYNONYMS if name in verbs for verb in verbs if verb in known]
    similar = synonyms[0] if synonyms else closest_match(name, known)
    return f"Did you mean {similar}?" if similar else ""
