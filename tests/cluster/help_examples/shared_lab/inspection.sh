covey node ls
covey node show n2
covey node boot-log
covey node verdict
covey cluster ls
covey cluster status
covey cluster views --last 5
covey cluster wait-for ready
covey reload --plan
covey liveness status
covey liveness paths
covey bus status
covey bus services
covey bus subscriptions
covey bus subscriptions shop.ordered
covey components
covey ping registry
covey doctor
covey log audit
covey log show
covey metrics --once
covey top --count 1
covey support-bundle incident.tar.gz
follow 'http://' 0 covey web
