# What both demos share. It changes to a temporary directory, which is removed at the end.
# A demo must first define stop_nodes, which runs then, also after an error or a signal.
set -euo pipefail

WAIT_SECONDS=120 # Only an overloaded host comes near this limit.

# Print a heading.
say() {
    if [[ -t 1 ]]; then
        printf '\n\033[1m# %s\033[0m\n' "$1"
    else
        printf '\n# %s\n' "$1"
    fi
}

# Print a command line, and run it.
run() {
    printf '$ %s\n' "$1"
    eval "$1"
}

# Repeat a command until it succeeds. If it never does, show its output and the other logs.
await() {
    local deadline=$((SECONDS + WAIT_SECONDS))
    until "$@" >await.log 2>&1; do
        if ((SECONDS >= deadline)); then
            echo "timed out waiting for: $*" >&2
            tail ./*.log >&2
            return 1
        fi
        sleep 0.3
    done
}

clean_up() {
    trap '' INT TERM HUP PIPE # A second Ctrl-C must not leave nodes running.
    exec 3>&2 &>/dev/null     # bash may report a killed node at any later command.
    stop_nodes || true
    rm -rf "$directory" 2>&3
}

examples=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
directory=$(mktemp -d "${TMPDIR:-/tmp}/covey-demo.XXXXXX")
directory=$(realpath "$directory")
trap clean_up EXIT
# With these traps, bash lets the running command end, and then always exits.
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
cd "$directory"
