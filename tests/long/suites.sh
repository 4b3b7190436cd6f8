#!/usr/bin/env bash
# Usage: make long-test SUITE=NAME [VARIABLE=VALUE...]
# Each function `suite_NAME` is one suite. `make long-test` lists them, with the comment that begins with `##` above each.
source "$(dirname "$0")/common.sh"

SEED=${SEED:-0}
ROUNDS=${ROUNDS:-100}

install_releases() {
    for commit; do
        make --silent ".venv/release-$commit/.installed"
    done
}

install_ansible() {
    make --silent .venv/ansible/.installed
    export ANSIBLE_PLAYBOOK=$VENV/ansible/bin/ansible-playbook
}

# --- before a release -------------------------------------------------------------------------------------------------

## The system tests that are too expensive for CI (root, CI's Debian packages; OPTIONS=; minutes)
suite_extended() {
    pytest -n auto --suite=extended "${options[@]}"
}

## Both demos, also interrupted: their output, and that nothing is left (minutes)
suite_demo() {
    pytest -v --tb=short tests/cluster/test_demos.py
}

# textual needs a newer rich than covey does, so the `top` extra is installed and tested last.
# Two etcd tests use gRPC from two event loops, for which old grpcio logs a harmless error that fails a test.
## Part of the tests with the oldest allowed version of each dependency (WORKERS=; minutes)
suite_minimum() {
    local directory=$VENV/minimum
    local install=("$directory/bin/pip" install --quiet --disable-pip-version-check -c "$directory/extras.txt")
    command "$PYTHON" -m venv --clear "$directory"
    command "$PYTHON" tests/support/minimum_versions.py >"$directory/required.txt"
    command "$PYTHON" tests/support/minimum_versions.py top etcd otel postgresql web dev >"$directory/extras.txt"
    "${install[@]}" -r "$directory/required.txt" pytest pytest-xdist anyio hypothesis jsonschema cryptography numpy watchfiles redis
    "${install[@]}" --no-build-isolation -c "$directory/required.txt" --editable '.[etcd,otel,postgresql,web]'
    "$directory/bin/pytest" -q -n "${WORKERS:-auto}" --ignore-glob='tests/unit/cli/test_cli_top*.py' \
        --ignore=tests/unit/controllers/test_kit_types.py \
        -k 'not a_changed_password_file and not a_rollback_of_an_etcd_with_passwords' \
        tests/unit/{bus,cli,config,controllers,plugins} \
        tests/integration/bus/test_bus_{real,security}.py \
        tests/integration/components/registry/test_registry_etcd.py \
        tests/cluster/test_{cluster_daemon,cluster_messaging,tracing}.py
    "${install[@]}" textual
    "$directory/bin/pytest" -q tests/unit/cli/test_cli_top*.py
}

## The cluster tests that do not depend on the registry's engine, on three etcd members (etcd)
suite_etcd() {
    PYTHONPATH=tests pytest -n 2 -p support.registry.on_etcd \
        -k 'not a_copied_state_directory and not a_server_that_hears_no_member' \
        tests/cluster/test_cluster_{apply,declared,define,enrolment,failover,groups,health,locks,move,rollouts}.py
}

## Jobs and durable events through seeded faults on both engines, and a backlog of 100,000 (etcd, an idle host; SEED=; minutes)
suite_queue() {
    COVEY_QUEUE_SEED=$SEED pytest -v --tb=short -n 2 tests/cluster/test_queue_faults.py
    python bench/checks/queue_backlog.py
    python bench/checks/queue_keys.py
}

## Handlers of each kind with Django, SQLAlchemy, polars, scikit-learn and other libraries (PostgreSQL; minutes)
suite_libraries() {
    python -m pip install --quiet --disable-pip-version-check polars scikit-learn
    pytest -v --tb=short tests/libraries/test_*.py
}

# Celery's tests mostly sleep, so several shards run at once. A few of them allow 50 tasks only two seconds.
## Celery's own integration tests on covey and on Redis, and 10,000 tasks through seeded faults (redis-server, user namespaces, an idle host; SEED=, WORKERS=; an hour)
suite_celery() {
    python -m pip install --quiet --disable-pip-version-check pytest-timeout
    pytest -v --tb=short -n "${WORKERS:-4}" tests/cluster/test_celery_integration.py
    for version in 5.5 5.6; do
        local directory=$VENV/celery-$version
        command "$PYTHON" -m venv --clear "$directory"
        "$directory/bin/pip" install --quiet --disable-pip-version-check --editable '.[celery]' "celery~=$version.0" \
            pytest pytest-xdist anyio hypothesis gevent jsonschema pytest-timeout redis setuptools
        "$directory/bin/pytest" -q --tb=short -n "${WORKERS:-4}" --suite=system tests/libraries/test_celery_*.py
    done
    "$VENV/celery-5.6/bin/pytest" -v --tb=short -n "${WORKERS:-4}" tests/cluster/test_celery_integration.py
    COVEY_QUEUE_SEED=$SEED pytest -v --tb=short tests/cluster/test_celery_faults.py tests/cluster/test_celery_overfill.py
}

## One Celery application on Redis and on covey, with each serializer and pool, kills and outages (redis-server; WORKERS=, OPTIONS=; minutes)
suite_celery-parity() {
    python -m pip install --quiet --disable-pip-version-check msgpack
    pytest -v --tb=short -n "${WORKERS:-4}" tests/cluster/test_celery_parity.py "${options[@]}"
}

## Stopped upgrades from each release; upgrades under load from the previous one, and its manual's examples (the git history; WORKERS=, OPTIONS=)
suite_upgrade() {
    install_releases $RELEASES
    pytest -v -n "${WORKERS:-2}" --suite=long tests/upgrade "${options[@]}"
}

## The Debian package on three containers, after `nginx` (root, debootstrap, systemd-container, openssh-client; half an hour)
suite_deb() {
    suite_nginx
    COVEY_DEB_REVISION=$REVISION pytest -vx --tb=short tests/netns/test_debian_package.py
}

## Shipped packages on systemd hosts without an index, through SSH and through kills (as `ha`, and openssh-server; OPTIONS=; an hour)
suite_packages() {
    COVEY_HA_LOGS=$VENV/packages-logs pytest -v --tb=short tests/netns/test_shipped_*.py "${options[@]}"
}

# Each worker runs a cluster of its own, which needs a core. Without a selection, all rounds and all cases run.
# SERIES and FAULTS select rounds by name, as in SERIES="replicated witness replicated+fence" FAULTS=lose_power, or SERIES=all.
# CASES selects cases as pytest's -k does, as in CASES="adoption or rewound", or CASES=all.
## PostgreSQL, Redis and nginx on hosts with systemd, through faults and mistakes (root; ROUNDS=, SEED=, SERIES=, FAULTS=, CASES=, WORKERS=; hours)
suite_ha() {
    local series=${SERIES:-} faults=${FAULTS:-} cases=${CASES:-} selection=()
    if [ -z "$series$faults$cases" ]; then
        series=all
        cases=all
    fi
    [ -z "$series$faults" ] || selection+=(tests/ha/test_fault_rounds.py)
    [ -z "$cases" ] || selection+=(tests/ha/*_cases.py)
    [ "${cases:-all}" = all ] || selection+=(-k "fault_rounds or ($cases)")
    [ "$series" != all ] || series=
    COVEY_HA_ROUNDS=$ROUNDS COVEY_HA_SEED=$SEED COVEY_HA_LOGS=$VENV/ha-logs COVEY_HA_SERIES=$series COVEY_HA_FAULTS=$faults \
        pytest -v --tb=short -n "${WORKERS:-auto}" "${selection[@]}"
}

# A file records each version that has passed with the commit, so a second run skips those.
## `make demo`, `make test` and the slow tests in a fresh clone of the last commit, on each Python (PYTHONS=; resumes)
suite_pythons() {
    local commit
    commit=$(git rev-parse HEAD)
    mkdir -p "$VENV/passed"
    for version in $PYTHONS; do
        local record=$VENV/passed/$commit-$version
        [ -e "$record" ] || tests/pythons/fresh_clone.sh "$version" "$commit"
        touch "$record"
        echo "Python $version passed with $commit"
    done
}

## Labs of 64 and 128 nodes start, recover from an overload, and lose 16 nodes (an idle host with 8 GB; minutes)
suite_scale() {
    python bench/scale.py --nodes 64 --quiet 30 --overload 20
    python bench/scale.py --nodes 128 --quiet 60
}

# Each worker runs a cluster of its own, which needs two cores. DURATION is the seconds of heavy traffic in each case.
# CASES selects cases as pytest's -k does, as in CASES="heavy and far-lossy". With RELEASE, the nodes run that commit.
## Floods across a slow line (root, an idle host; DURATION=, CASES=, WORKERS=, RELEASE=; 45 minutes)
suite_network() {
    install_releases ${RELEASE:-}
    COVEY_NETWORK_SECONDS=${DURATION:-} COVEY_NETWORK_RELEASE=${RELEASE:-} \
        pytest -v --tb=short -n "${WORKERS:-1}" tests/netns/test_slow_line_*.py -k "${CASES:-}"
}

## Three nodes through a year of new names, in which nothing may keep growing (an idle host; DAYS=365; 35 to 60 minutes)
suite_year() {
    python -u -m year.run --days "${DAYS:-365}" --output "$VENV/year"
}

# --- after changing the feature that they test ------------------------------------------------------------------------

## The faults that `make explore` has found; those not yet fixed are strict expected failures (minutes)
suite_known-faults() {
    pytest -n auto tests/explore/test_known_faults.py
}

## A floating address through 100 kills, partitions and moves (root; half an hour)
suite_failovers() {
    COVEY_FAILOVER_ROUNDS=100 pytest -q -s tests/netns/test_netns_failover.py
}

# FAULTS selects rounds by name, as in FAULTS="partition kill_daemon".
## The actor of a shared PostgreSQL through seeded faults and upgrades (PostgreSQL; ROUNDS=, SEED=, FAULTS=; 25 minutes)
suite_actor() {
    COVEY_ACTOR_ROUNDS=$ROUNDS COVEY_ACTOR_SEED=$SEED COVEY_ACTOR_FAULTS=${FAULTS:-} COVEY_HA_LOGS=$VENV/actor-logs \
        pytest -v --tb=short tests/cluster/test_actor_faults.py
}

# The output has the commands' reports, and for how long requests failed.
## The README's cluster file and an nginx site on Debian containers, with bad rollouts under load (as `deb`; minutes)
suite_nginx() {
    make --silent deb
    COVEY_DEB_REVISION=$REVISION pytest -vxs --tb=short \
        tests/netns/test_readme_example.py tests/netns/test_nginx_{example,rollouts,turns,labels}.py
}

## Templates rendered by ansible-core and by covey have the same bytes (minutes)
suite_template() {
    install_ansible
    pytest -q tests/cluster/test_templates_beside_ansible.py
}

## The example playbook on four hosts in namespaces (root; minutes)
suite_ansible() {
    install_ansible
    pytest -qs tests/netns/test_ansible_playbook.py
}

## Faults reach a receiver through Prometheus and through the webhook (root; 15 minutes)
suite_monitoring() {
    pytest -v --tb=short tests/cluster/test_monitoring_faults.py
}

## Real registry servers stay linearizable under faults (ENGINE=etcd; five minutes)
suite_chaos() {
    python bench/checks/registry_chaos.py --engine "${ENGINE:-embedded}"
}

## A node moves between clusters 200 times, with load and random kills (ten minutes)
suite_moves() {
    python bench/dcm.py --isolation process --chaos 200
}

## A daemon is killed at each step of define, join, move, undefine, modify and reload (minutes)
suite_crash-points() {
    python bench/checks/dcm_crashes.py
}

## Ten million messages pass one broker without a leak or an unreported loss (minutes)
suite_soak() {
    python bench/checks/soak.py
}

## Each benchmark runs briefly, with the right counts (minutes)
suite_bench() {
    pytest -n 2 tests/cluster/test_benchmarks.py
}

run_selected suite SUITE
