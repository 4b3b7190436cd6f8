covey version -o json
covey explain 6
covey tap dissector > covey.lua

covey cluster secret new cluster.secret
covey cluster secret rotate cluster.secret
covey cluster secret retire cluster.secret

covey node init n1.yaml --adapter 127.1.0.1/16
covey config check n1.yaml
covey config show n1.yaml --origin
covey config schema > covey-node.schema.json
covey node install n1.yaml --unit n1.unit
covey node init n2.yaml --open --adapter 127.1.0.2/16

rm -r site/*  # The new package has the name of the plugin that is installed there.
covey plugin new controller gpu --class GpuDevice
covey plugin check covey-gpu -o json
covey plugin docs covey-gpu
covey plugin types covey-gpu
covey plugin schema > description.schema.json
cd covey-gpu
covey plugin test
follow 'COVEY_STATE' 0 covey plugin dev
