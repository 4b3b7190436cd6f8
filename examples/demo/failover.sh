#!/usr/bin/env bash
# `make demo-failover`: a cluster file, a failover, and rollouts of a good and a bad change.
# With ENGINE=etcd, the registry is stored in etcd.

stop_nodes() { covey lab down; }
source "$(dirname "$0")/common.sh"

runs_on() { [[ $(covey failover why web) == "web is running on $1"* ]]; }
greets() { grep -qx "$1 from $2" "$2.motd"; }

cp "$examples/failover/flag.yaml" .
cat >cluster.yaml <<END
covey: 1
controllers:   # a Flag stands in for a real service: it "runs" while its file exists
  exec: {options: {files: ['$PWD/flag.yaml']}}
failover:
  web:
    nodes: {role: web}
    resources: [{class: Flag, key: web}]
    fence: none   # a lab has no host to turn off
resources:
  motd:
    class: File
    values: {Path: '$PWD/n1.motd', Template: "Hello from {{ node.name }}\n"}
    per_node:   # needed only because these nodes share a host
      n2: {Path: '$PWD/n2.motd'}
      n3: {Path: '$PWD/n3.motd'}
    rollout: {check: [sh, -c, '! grep Oops "$PWD/\$COVEY_NODE_NAME.motd"']}
END

say "1. Start a lab, a cluster on this host. Two of its three nodes are web nodes"
run "covey lab up --label n2,n3:role=web --detach${ENGINE:+ --engine $ENGINE} >/dev/null"
run 'export COVEY_STATE=covey-lab/n1   # the node that commands connect to'

say "2. Ask for a service on exactly one web node, and for a file on every node"
run 'cat cluster.yaml'
run 'covey cluster apply cluster.yaml'
run 'grep . n?.motd'
await runs_on '' # It starts on n3 if that node is ready first.
await covey cluster wait-for ready
run 'covey failover move web --to n3'

say "3. Kill n3. The service stops there, and starts on n2 when its lease has expired"
run 'covey lab kill 3'
await runs_on n2
run 'covey failover why web'
run 'find . -name web.running'

say "4. Change the text while n3 is down. It catches up when it returns"
run 'sed -i s/Hello/Welcome/ cluster.yaml'
run 'covey cluster apply cluster.yaml'
run 'covey lab start 3'
await covey cluster wait-for ready
await greets Welcome n3
run 'grep . n?.motd'

say "5. Edit the file on n2 by hand. The edit is undone and reported"
run 'echo Goodbye >n2.motd'
await greets Welcome n2
await covey cluster drift
run 'covey cluster drift'

say "6. Apply a text that fails the check. The first node undoes it, and the rollout halts"
run 'sed -i s/Welcome/Oops/ cluster.yaml'
if run 'covey cluster apply cluster.yaml'; then
    echo "the rollout should have halted" >&2
    exit 1
fi
run 'grep . n?.motd'

say "7. Roll back to the first version"
run 'covey cluster history'
run 'covey cluster rollback 1 --yes'
run 'grep . n?.motd'

say "The demo now removes its lab. To do this yourself, follow:"
echo "docs/start/first-cluster.md and docs/start/first-failover.md"
