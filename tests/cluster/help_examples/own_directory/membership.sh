# The lab chooses a port that is free on the addresses of these nodes, and writes their files.
covey lab up --nodes 3 --servers 1 --isolation inline --detach
covey node modify n3 --name web3
covey node modify web3 --name n3
covey node offline n3
covey node online n3 --wait
covey node modify n3 --name web1
exits 5 covey node replace web1 --yes
covey node modify web1 --name n3
covey node offline n3
covey node undefine n3 --yes
covey node readmit n3
rm -r site/*
covey reload
covey --state covey-lab/n2 reload
covey plugin purge gpu --yes
covey cluster offline --wait
covey cluster online --wait
covey registry backup night.backup
covey lab down

cp covey-lab/n?.{yaml,key} .
export COVEY_STATE=./n1
covey registry restore night.backup --node n1.yaml --check
ln -s covey-lab/n1 covey-lab/n2 .
covey registry force ./n1 ./n2 --check
rm n1 n2

covey node start n1.yaml &
first=$!
covey node start n2.yaml &
second=$!
retry 'covey cluster ls && covey --state ./n2 cluster ls'
covey --state ./n1 cluster define lab
covey --state ./n2 cluster define day --wait
covey cluster wait-for online
covey --state ./n2 node prepare
JOINING_ADDRESS=127.1.0.2:$(sed -n 's/^port: //p' covey-lab/lab.yaml)
covey --state ./n2 node prepare | grep -Eo 'covey1\w+' >token
exec <token
covey node define 10.0.0.2 --token -
exec <token
exits 5 covey node replace n2 10.0.0.2 --token - --yes
export COVEY_STATE=./n2
covey cluster modify --name night
covey node move --to lab --force
covey node move --to night

# A node that is down when its cluster is deleted keeps the cluster's data.
kill $second
wait $second
export COVEY_STATE=./n1
retry 'covey node ls | has "n2 .*in cluster night"'
covey cluster undefine lab --yes
covey node start n2.yaml &
second=$!
export COVEY_STATE=./n2
retry 'covey cluster ls'
covey node forget lab --yes

kill $first $second
wait $first
wait $second
