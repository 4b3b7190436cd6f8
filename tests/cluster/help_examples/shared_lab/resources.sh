covey resource classes
covey resource class FileSystem
covey resource ls Host
covey resource show GpuDevice 0 --node n2 --fresh -o json
covey resource refresh
# The next poll, whose changes the watch would show, may be 30 s away.
while sleep 1; do covey resource ls FileSystem --fresh >/dev/null; done &
reader=$!
follow 'Type' 130 covey resource watch FileSystem
kill $reader
covey resource set GpuDevice 0 PowerLimit=180 --node n2
covey resource run GpuDevice 0 Reset Hard=true --node n2
covey resource actions

RUN_ID=$(covey resource run GpuDevice 0 BurnIn --detach --node n1 | grep -Eo '\b[0-9a-f]{12}\b' | sed -n 1p)
covey resource cancel 5f1c09e2b7a4
RUN_ID=$(covey resource run GpuDevice 0 Reset Hard=no --detach --node n1 | grep -Eo '\b[0-9a-f]{12}\b' | sed -n 1p)
covey resource wait 5f1c09e2b7a4

covey resource define Lamp Name=desk Brightness=80% --node n2
covey resource undefine Lamp desk --yes

echo '{covey: 1, resources: {desk: {class: Lamp, nodes: [n2], values: {Name: desk}}}}' | covey cluster apply -
touch stuck
echo '{covey: 1, resources: {}}' | exits 1 covey cluster apply - --prune --undefine --yes --allow-irreversible
covey resource keep Lamp desk --node n2

covey plugin ls
covey plugin why filesystem
covey plugin log-level gpu debug
covey plugin restart gpu
covey plugin block gpu --reason 'hangs since 2.1, see ticket 812'
covey plugin unblock gpu
covey cluster wait-for ready
