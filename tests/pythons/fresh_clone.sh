#!/usr/bin/env bash
# Usage: fresh_clone.sh VERSION COMMIT
# Run the README's two commands and the slow tests in a fresh clone, with that version of Python.
# Root runs them as the user nobody.
set -euo pipefail
version=$1
commit=$2

umask 022
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
chmod 755 "$scratch"
home=$scratch/home
git clone --quiet --no-local --no-checkout . "$home/covey"
git -C "$home/covey" checkout --quiet --detach "$commit"

as_user=(env --chdir="$home/covey" --unset=MAKEFLAGS --unset=MAKELEVEL)
if [ "$(id -u)" = 0 ]; then
    chown -R nobody: "$home"
    as_user+=(HOME="$home" USER=nobody LOGNAME=nobody PATH=/usr/local/bin:/usr/bin:/bin)
    as_user+=(setpriv --reuid=nobody --regid="$(id -g nobody)" --clear-groups)
fi

python=$("$(dirname "$0")/provide.sh" "$version" "$scratch/python" "${as_user[@]}")
"${as_user[@]}" make demo PYTHON="$python"
"${as_user[@]}" make test PYTHON="$python"
"${as_user[@]}" make test-system long-test SUITE=extended PYTHON="$python" OPTIONS="-m 'slow and not system and not cluster'"
