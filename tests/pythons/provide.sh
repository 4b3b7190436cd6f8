#!/usr/bin/env bash
# Usage: provide.sh VERSION DIRECTORY [COMMAND ...]
# Print the path of a Python of that version. If PATH has none, micromamba installs one in DIRECTORY.
# COMMAND runs its arguments as the user who needs the interpreter.
set -euo pipefail
version=$1
directory=$2
shift 2

for python in "python$version" "$directory/bin/python$version"; do
    if "$@" "$python" -c 'import ensurepip, sys; print(sys.executable)' 2>/dev/null; then
        exit
    fi
done
if ! command -v micromamba >/dev/null; then
    echo "This needs python$version with venv on PATH, or micromamba to install it." >&2
    exit 1
fi
micromamba create --quiet --yes --prefix "$directory" --override-channels --channel conda-forge "python=$version" >&2
echo "$directory/bin/python$version"
