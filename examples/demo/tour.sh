#!/usr/bin/env bash
# `make demo`: nodes from a file, a controller from a package, the tap, a crash and a move.

# Nothing of these nodes is worth a graceful shutdown. A node's other processes die with its daemon.
stop_nodes() {
    kill -KILL $(jobs -p)
    wait
}
source "$(dirname "$0")/common.sh"

is_down() { covey node ls | grep " $1  *down "; }

# Random loopback addresses keep this run apart from labs and from other runs.
net=127.$((100 + RANDOM % 100)).$((RANDOM % 256))
cat >day.yaml <<END
cluster:
  name: day
  servers: [$net.1, $net.2, $net.3]
  secret: {file: day.secret}
node:   # needed only because these nodes share a host
  name: \${env:NAME}
  state_dir: \${env:NAME}
  adapters: ["\${env:IP}/24"]
  identity: generated
END
sed -e s/day/night/ -e "s/servers: .*/servers: [$net.4]/" day.yaml >night.yaml

cp -r "$examples/demo/covey-spool" .
cat >cluster.yaml <<END
covey: 1
resources:
  spool:
    class: Plugin
    values: {Name: spool, Package: {source: ./covey-spool}}
END
export TMPDIR=$PWD # An interrupted build leaves its files there.
export PIP_NO_INDEX=1 PIP_NO_BUILD_ISOLATION=0 # pip inverts the second variable. The build then downloads nothing.

# The second cluster forms in the background, so that step 5 need not wait for it.
covey cluster secret new night.secret &>yew.log || { cat yew.log; exit 1; }
NAME=yew IP=$net.4 covey node start night.yaml &>yew.log &

echo "This demo runs covey nodes in a temporary directory, and shows each command as it runs."

say "1. Three nodes form a cluster from one node file"
run 'cat day.yaml'
run 'covey cluster secret new day.secret'
run "NAME=ash IP=$net.1 covey node start day.yaml &>ash.log &"
run "NAME=elm IP=$net.2 covey node start day.yaml &>elm.log &"
run "NAME=oak IP=$net.3 covey node start day.yaml &>oak.log &"
oak_pid=$!
run 'export COVEY_STATE=ash   # the node that commands connect to'
await covey cluster wait-for ready # Only this state also waits for the daemon to start.
await covey cluster wait-for servers=3
await covey cluster wait-for ready
run 'covey node ls'

say "2. A controller is a Python plugin that adds a class of resource: here, a queue of mail"
run 'cat covey-spool/covey_spool/__init__.py'

say "Declare it in the cluster file. The command builds the package, and the cluster ships it"
run 'cat cluster.yaml'
run 'covey cluster apply cluster.yaml'

say "Every node now has a Spool, and any node can read them all"
run 'd=plugin-data/spool; mkdir -p {ash,elm,oak}/$d   # self.node.data'
run 'touch ash/$d/a.mail elm/$d/{a,b,c}.mail oak/$d/{a,b}.mail'
run 'covey resource ls Spool --fresh'

say "3. Ask ash for an action on elm"
run 'covey resource run Spool mail Purge --node elm'

say "Each node remembers its recent messages, so the tap can follow that action afterwards"
run 'covey tap --last 5m --topic resources.run --brief | tee calls.txt'
run 'id=$(awk "NR == 1 {print \$NF}" calls.txt)   # the trace id, which ends the line'
run 'covey tap --trace "$id" --brief'

say "4. Kill oak. The others notice, and carry on"
{
    run "kill -KILL $oak_pid"
    wait "$oak_pid" || true
} 2>/dev/null # bash reports the killed job at either command.
await covey cluster wait-for members=2
await is_down oak
run 'covey node ls'

say "Start it again. It rejoins by itself, with its resources"
run "NAME=oak IP=$net.3 covey node start day.yaml &>oak.log &"
await covey cluster wait-for ready
run 'covey resource ls Spool --fresh'

say "5. Meanwhile, the node yew has formed a second cluster, night. Make oak known there too"
await covey --state yew cluster wait-for ready
run 'covey --state yew cluster apply cluster.yaml 2>&1 | tail -1   # night ships its own plugins'
run 'token=$(covey --state oak node prepare)'
run "covey --state yew node define $net.3 --token \$token"

say "oak moves without a restart, and takes its resources along"
run 'covey --state oak node move --to night 2>&1 | fold -sw 100'
await covey --state yew cluster wait-for ready
run 'covey --state yew resource ls Spool --fresh'

say "The demo now removes its nodes and the plugin. What to try next:"
cat <<'END'
README.md            start a node, write a plugin and watch a call yourself
make demo-failover   a service survives a crash, and a bad change stops at the first node
docs/start/          the concepts, and walkthroughs of a few minutes each
END
