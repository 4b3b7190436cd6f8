UNIT=covey.service
PREFIX=/usr/lib/covey
PLUGINS=/var/lib/covey-plugins
SITE=lib/python@PYTHON@/site-packages

has_systemd() {
    [ -d /run/systemd/system ]
}

# Prints the path of the file that has the command line of the unit's main process.
node_command_line() {
    echo "/proc/$(systemctl show --property=MainPID --value "$UNIT")/cmdline"
}

# A unit of the same name in /etc may run another installation.
unit_runs_the_package() {
    grep -qsF "$PREFIX/runtimes/" "$(node_command_line)"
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
