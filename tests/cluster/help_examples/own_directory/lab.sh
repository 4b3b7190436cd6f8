mkdir examples
echo '{covey: 1, nodes: 1, steps: [covey lab kill 1]}' >examples/primary_dies.yaml  # A short one.
covey lab run examples/primary_dies.yaml

covey lab up --nodes 3 --detach
covey lab status
covey lab pause 3
covey lab resume 3
covey lab cut 1 2
covey lab heal
covey lab clone 3
covey lab kill 3
covey lab start 3
covey lab up --nodes 5 --isolation inline --detach
covey lab swap-disk 4 5
covey lab stop 3
covey lab down
