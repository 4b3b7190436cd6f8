# What the scripts of `make sim` and `make long-test` share. make runs them in the repository's root, and passes the
# variables of its command line in the environment.
set -euo pipefail

VENV=$PWD/.venv

# OPTIONS has further arguments for a suite's program, quoted as in a shell.
eval "options=(${OPTIONS:-})"

python() {
    PYTHONPATH=tests "$VENV/bin/python" "$@"
}

pytest() {
    "$VENV/bin/pytest" "$@"
}

# Prints the name and the description of each function whose name is the given prefix, an underscore and that name.
list_choices() {
    awk -v prefix="^$1_" '
        /^## / { description = substr($0, 4) }
        $1 ~ prefix ".*\\(\\)$" { gsub(prefix "|\\(\\)", "", $1); printf "  %-14s%s\n", $1, description }
    ' "$0"
}

# run_selected PREFIX VARIABLE runs the function that the variable names, or lists the choices if it names none.
run_selected() {
    local name=${!2:-}
    if declare -F "$1_$name" >/dev/null; then
        "$1_$name"
    elif [ -z "$name" ]; then
        echo "Choose one with $2=NAME:"
        list_choices "$1"
        exit 2
    else
        echo "error: $2=$name is not one of these:" >&2
        list_choices "$1" >&2
        exit 2
    fi
}
