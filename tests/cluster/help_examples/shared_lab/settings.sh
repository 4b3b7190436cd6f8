for number in 1 2 3; do
    echo "{covey: 1, responses: {note-$number: {log: warning}}}" >cluster.yaml
    covey cluster apply cluster.yaml
done
covey cluster dump > cluster.yaml
covey cluster check cluster.yaml
covey cluster apply cluster.yaml
covey cluster history
covey cluster diff 3
covey cluster rollback 3 --plan
covey cluster drift
covey cluster rollout status
covey cluster rollout retry
covey cluster resume

echo '{covey: 1, pools: {all: {nodes: [n3], clusters: {lab: 1}}}}' >pools.yaml
covey cluster balance pools.yaml --plan

covey network define fast registry=3 bulk=0
covey network priority fast registry=3 bulk=0
covey network ls
covey network explain registry
covey network traffic
covey network measure
covey subnet define front 10.1.0.0/16 --network fast
covey subnet ls
covey address define 10.1.0.7/16 --node n3
covey address ls
covey address modify 10.1.0.7 --to 10.1.0.8/16
covey address modify 10.1.0.8 --to 10.1.0.7/16
covey address undefine 10.1.0.7
covey network define slow
covey subnet modify front --network slow
covey subnet undefine front
covey network undefine fast
covey network modify slow --name fast
covey network modify fast --name front
