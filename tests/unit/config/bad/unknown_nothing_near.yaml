node: {name: n1, adapters: [127.1.0.1/16]}
security: {mode: open}
storage_engine: fast
#1 config.unknown_key allowed: cluster, components, controllers, isolation, lab, liveness, log, middleware, node, registry, security
