UNIT=covey.service
PREFIX=/usr/lib/covey
PLUGINS=/var/lib/covey-plugins
SITE=lib/python@PYTHON@/site-packages

has_systemd() {
    [ -d /run/systemd/system ]
}

# Succeeds if a process was started from the runtime $1, or has loaded a library from it.
# The pattern is not an argument, or grep would find its own command line.
is_in_use() {
    echo "$1/" | grep -qsFf - /proc/[0-9]*/cmdline /proc/[0-9]*/maps
}

remove_unused_runtimes() {
    for runtime in "$PREFIX"/runtimes/*; do
        if [ "$runtime" != "$(readlink "$PREFIX/current")" ] && ! is_in_use "$runtime"; then
            rm -rf "$runtime"
        fi
    done
}
