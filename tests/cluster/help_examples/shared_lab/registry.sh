covey registry status
covey registry put /app/greeting hello
covey registry get /app/greeting
covey registry ls /app/
(while covey registry put /app/tick 1; do sleep 0.2; done) &
writer=$!
follow 'tick' 130 covey registry watch /app/
kill $writer
covey registry export app.yaml
covey registry delete /app/greeting
covey registry import app.yaml
echo 'then: [{op: put, key: /app/a, value: 1}]' >change.yaml
covey registry txn change.yaml
covey registry quota
covey registry backup night.backup
covey registry backups

printf '#!/bin/sh\n' >backup.sh
chmod +x backup.sh
covey lock backup -- ./backup.sh
covey registry locks

covey lease grant 30s
LEASE_ID=$(covey lease grant 10m | grep -Eo '[0-9a-f]{16}' | sed -n 1p)
covey lease ls
covey lease show 000000000000002a
covey lease renew 000000000000002a
covey lease revoke 000000000000002a

covey registry offline 3
covey registry online 3 --wait
covey registry undefine-server 2
covey registry define-server n2
retry 'covey registry define-server n2 --wait'
covey registry undefine-server 3
covey registry define-server n3 --wait

# These two need the etcd engine, so here they are refused. test_cluster_etcd.py has the cases in which they succeed.
exits 2 covey registry accept-rollback
cp covey-lab/n1.{yaml,key} .
exits 5 covey registry adopt prod --node n1.yaml --check
