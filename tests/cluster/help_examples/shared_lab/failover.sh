cat >web.yaml <<'END'
covey: 1
failover:
  web: {resources: [{class: Server, key: a}], nodes: [n1, n2], fence: none}
END
covey failover define web.yaml
retry 'covey failover why web | has "n2 can"'
covey failover ls
covey failover why web
covey failover move web --to n2
covey failover restart web
covey failover standby n2
covey failover unstandby n2
covey failover pause web
covey failover resume web
covey failover stop web
covey failover start web
covey failover clear web
covey failover history web
covey failover undefine web --yes

echo "{covey: 1, fencing: {bmc: {nodes: [n2], agent: $PWD/fence_test, parameters: {ip: bmc}}}}" | covey cluster apply -
covey failover fence n2 --test

# This needs a replicated database that has lost its complete copies, as in `make long-test SUITE=ha`. Here there is none.
exits 4 covey failover promote db --to n2 --accept-data-loss
