#!/usr/bin/env bash
# Usage: make sim MODEL=NAME [VARIABLE=VALUE...]
# Each function `sim_NAME` is one model. `make sim` lists them, with the comment that begins with `##` above each.
source "$(dirname "$0")/common.sh"

FIRST=${FIRST:-0}

## Random registry faults under load, one minute per seed (SEEDS=200, FIRST=)
sim_registry() {
    python -m support.registry.storm "$FIRST" $((FIRST + ${SEEDS:-200}))
}

## Lock contenders under faults and clock drift (SEEDS=1000, FIRST=; ten minutes)
sim_locks() {
    python -m support.registry.lock_storm "$FIRST" $((FIRST + ${SEEDS:-1000}))
}

## Rollouts on modelled hosts, about 40 episodes a second on each core (EPISODES=10000 of each of four kinds)
sim_declared() {
    COVEY_EPISODES=${EPISODES:-10000} pytest -n auto tests/sim/test_sim_{declared,plugins,removals}.py
}

## Databases that are deleted and restored while a client writes, about 65 episodes a second on each core (EPISODES=100000, FIRST=)
sim_databases() {
    COVEY_FIRST=$FIRST COVEY_EPISODES=${EPISODES:-100000} pytest -q -n auto tests/sim/test_sim_databases.py "${options[@]}"
}

## Faults of a replicated service, about five seeds a second (SEEDS=200, FIRST=, OPTIONS=--journal)
sim_replication() {
    python -m support.failover.replication_storm "$FIRST" $((FIRST + ${SEEDS:-200})) "${options[@]}"
}

## Membership faults on 10 to 10,000 nodes (minutes)
sim_liveness() {
    COVEY_SIM_LONG=1 pytest -q -n auto tests/sim/test_liveness_faults.py tests/sim/test_liveness_storm.py
    for nodes in 10 100 1000 10000; do
        python -m support.liveness.scale "$nodes"
    done
}

## Membership faults on ten nodes, about two minutes per simulated hour (HOURS=20, FIRST=)
sim_hours() {
    python -m support.liveness.storm "$FIRST" $((FIRST + ${HOURS:-20})) 10
}

## The simulations that CI runs, with more random seeds (FACTOR=10 times as many; minutes)
sim_seeds() {
    COVEY_SEEDS_FACTOR=${FACTOR:-10} pytest -q -n auto tests/sim "${options[@]}"
}

run_selected sim MODEL
