# The format of all `-o json` output. `covey explain covey/node.ls/1` prints an entry as JSON Schema.
#
#   [x]          list of x                          text int number bool time any   scalar types; time is RFC 3339
#   {a: x}       object with required field a       one|other                       enumeration
#   {a~: x}      a may be null                      {<a>: x}                        map from any key to x
#   {(a): x}     a is optional                      &a … *a, <<: *a                 YAML anchor, alias and merge
#   m:T          the result type T of interface m   {...: m:T, a: x}                the fields of m:T, and a
#
# Each key is a command's schema name, optionally followed by the case it applies to. Later releases may add fields.

envelope: {schema: text, generated_at: time, cluster~: &named {name: text, id: text},
  node~: {number: int, name: text, id: text}, data: any, warnings: [text]}
error: {schema: text, error: &error {code: text, message: text, hint: text, (call): text, (may_have_run): bool}}

# The envelope's `data` field.
answers:
  node.ls: [&node {...: health:NodeStatus, (version)~: text}]
  node.show: &node_show {...: nodes:NodeDetails, (version)~: text}
  node.init: {file: text, key_file~: text, key~: text, adapters: [text], written: bool}
  node.install: {unit: text, written: bool}
  node.restart: {unit: text, node_state: text, services: [text]}
  node.prepare: nodes:PreparedNode
  node.prepare --ls: nodes:TokenList
  node.prepare --cancel: nodes:CancelledTokens
  node.define: &definition {...: nodes:NodeDefinition, (created): bool}
  node.modify: *definition
  node.undefine: nodes:UndefinedNode
  node.replace: nodes:ReplacedNode
  node.readmit: {name: text}
  node.forget: nodes:ForgottenCluster
  node.online: nodes:NodeState
  node.online --wait: *node_show
  node.offline: nodes:NodeState
  node.offline --wait: *node_show
  node.move: nodes:MoveSummary
  node.verdict: {original~: text, local~: text, global~: text, scenario~: int, action: text, reason: text, code: text,
    fix~: text}
  node.boot-log: [nodes:BootStep]

  cluster.ls: [nodes:ListedCluster]
  cluster.status: &cluster {...: health:ClusterStatus, nodes: [*node],
    (services)~: [{name: text, state: text, node~: text, reason: text}],
    (alerts)~: [{condition: text, severity: text, node: text, key: {<name>: any}, since: time, stale: bool,
      (silenced): bool}],
    (silences)~: [{condition~: text, node~: text, resource~: text, until: time, reason: text}],
    (failing_responses)~: [{response: text, condition: text, node: text, since: time, reason: text}],
    (failed_plugins): [{node: text, name: text, reason: text}], (hold)~: hold:Hold,
    (rollout)~: rollouts:RolloutStatus, (unchecked): {<part>: text}}
  cluster.wait-for: *cluster
  cluster.views: [liveness:PastView]
  cluster.define: {name: text, id: text, node: *definition, (created): bool}
  cluster.apply: cluster_file:Applied
  cluster.history: [cluster_file:VersionSummary]
  cluster.drift: cluster_file:Drift
  cluster.rollout.status: rollouts:RolloutStatus
  cluster.rollout.retry: rollouts:RolloutStatus
  cluster.diff: cluster_file:VersionDiff
  cluster.rollback: cluster_file:RolledBack
  cluster.resume: hold:Resumed
  cluster.dump: {<section>: any}
  cluster.secret.new: &secret_file {file: text, secrets: int}
  cluster.secret.rotate: *secret_file
  cluster.secret.retire: *secret_file
  cluster.modify: nodes:ClusterDefinition
  cluster.undefine: nodes:UndefinedCluster
  cluster.online: [nodes:NodeOutcome]
  cluster.offline: [nodes:NodeOutcome]
  cluster.balance: {moves: [{number: int, name: text, from: text, to: text, pool: text, reason: text,
    state: planned|done|failed|not tried, ms~: number, error~: *error}]}

  registry.status: registry:RegistryStatus
  registry.quota: {size_bytes~: int, quota_bytes~: int}
  registry.accept-rollback: registry:RollbackResult
  registry.get: registry:GetResult
  registry.ls: [{key: text, value: any, mod_revision: int, (lease): text}]
  registry.put: registry:WriteResult
  registry.locks: [{name: text, token: int, value: any, node: text, pid: int, lease: text, waiting: int}]
  lease.grant: registry:LeaseResult
  lease.renew: registry:LeaseResult
  lease.revoke: registry:RevokeResult
  lease.show: registry:LeaseDetails
  lease.ls: [registry:LeaseSummary]
  registry.delete: registry:WriteResult
  registry.delete --prefix: {revision: int, deleted: int, newer: int, locks: int}
  registry.txn: registry:WriteResult
  registry.define-server: &listed {servers: [registry:ServerStatus]}
  registry.undefine-server: *listed
  registry.online: *listed
  registry.offline: *listed
  registry.export: {file~: text, prefix: text, exported: &exported {cluster: text, id: text, revision: int, at: time},
    keys: {<key>: any}, omitted: int}
  registry.export FILE: {file: text, prefix: text, exported: *exported, keys: int, omitted: int}
  registry.import: {file: text, dry_run: bool, created: [text], changed: [text], unchanged: int, transactions: int,
    revision~: int}
  registry.backup: {file: text, bytes: int, cluster: *named, taken_at: time, revision: int, incarnation: [int],
    keys: int, consistency: text}
  registry.backups: [backups:ScheduleReport]
  registry.backups DIRECTORY: backups:BackupDirectory
  registry.restore: {file: text, node_file: text, state: text, cluster: *named, taken_at: time, keys: int,
    before: [int], incarnation: [int], node: {number: int, name: text}, replaces~: text, others: [int],
    consistency: text, (etcd_prefix): text, (other_names): [text], (hold): bool}
  registry.adopt: {node_file: text, state: text, cluster: *named, taken_at: time, keys: int, before: [int],
    incarnation: [int], node: {number: int, name: text}, replaces~: text, others: [int], etcd_prefix: text,
    (other_names): [text], (hold): bool}
  registry.force: {cluster: *named, best: int, state: text, servers: [int], missing: [int], doubtful~: [int],
    (hold): bool, unsure: int, (incarnation): [int],
    copies: [{number: int, state: text, path: text, aside: bool, sound: bool,
      generation: int, incarnation~: [int], committed~: int, revision~: int, damaged: [registry:FileDamage]}]}

  network.ls: [{name: text, id: text, subnets: [text], priorities: {<service>: int}}]
  network.define: networks:ChangedNetwork
  network.modify: networks:ChangedNetwork
  network.priority: networks:ChangedNetwork
  network.undefine: networks:RemovedNetwork
  network.explain: networks:AddressOrder
  network.measure: [networks:Distance]
  network.traffic: [&traffic {network: text, service: text, messages_out: int, messages_in: int, bytes_out: int,
    bytes_in: int}]
  subnet.ls: [networks:SubnetRow]
  subnet.define: networks:ChangedSubnet
  subnet.modify: networks:ChangedSubnet
  subnet.undefine: networks:RemovedSubnet
  address.ls: [networks:AddressRow]
  address.define: networks:ChangedAddress
  address.modify: networks:ChangedAddress
  address.undefine: networks:RemovedAddress

  liveness.status: liveness:LivenessStatus
  liveness.paths: [liveness:PathStatus]

  failover.ls: [failover:Service]
  failover.define: [failover:DefinedService]
  failover.undefine: failover:UndefinedService
  failover.why: failover:ExplainedService
  failover.move: failover:Service
  failover.stop: failover:Service
  failover.start: failover:Service
  failover.restart: failover:Service
  failover.promote: failover:Service
  failover.standby: [failover:Service]
  failover.unstandby: [failover:Service]
  failover.history: [failover:ServiceEvent]
  failover.pause: [failover:Service]
  failover.resume: [failover:Service]
  failover.fence: failover:FenceResult
  failover.clear: [failover:Service]

  queue.ls: [queue:QueueStats]
  queue.ls QUEUE: queue:JobList
  queue.show: {...: queue:JobDetails, cause: text, trace: text}
  queue.put: queue:Added
  queue.retry: queue:Changed
  queue.rm: queue:Changed
  queue.pause: &pause_change {queue: text, paused: bool, changed: bool}
  queue.resume: *pause_change
  queue.subscribe: &subscription_change {queue: text, topics: [text]}
  queue.unsubscribe: *subscription_change
  queue.disown: {queue: text, former_owner~: text}

  group.ls: [groups:GroupSummary]
  group.show: {name: text, view: int, sequence: int, state: any, phase: text, voted: [text], fast: [int],
    members: [&member {node: int, boot_id: text, member: text, joined: int, (node_name): text}]}
  group.state: {name: text, state: any}
  group.broadcast: groups:GroupPosition
  group.expel: groups:GroupPosition
  group.propose: groups:GroupPosition
  group.transcript: [{protocol: int, op: text, proposer: *member, target~: *member, body: any, phases: int,
    default: approve|reject, outcome: decided|rejected|withdrawn, votes: [{phase: int, node: int, member: text,
      vote: approve|reject|continue, why: text, how: text, (node_name): text}]}]

  resource.classes: [{class: text, version: int, controller: text, nodes: [int], (scope): cluster|node,
    node_names: [text]}]
  resource.class: {name: text, version: int, controller: text, nodes: [int], node_names: [text], key: [text],
    (summary): text,
    (discover_every): number, (poll_every): number, (depends): [text], (format): int, (scope): cluster|node,
    (change_deadline): number, (change_role): text, (replication): synchronous|asynchronous,
    (is_restorable): bool, (is_previewable): bool, (cluster_scoped): bool, (settle): number, (removes_first): bool,
    attributes: [{<<: &field {name: text, type: text, (many): bool, (unit): text, (has_default): bool, (default): any,
      (sensitive): bool, (summary): text, (optional): bool, (enum): [any], (min): any, (max): any,
      (unordered): bool,
      (counter): bool, (fields): [{<key>: any}], (values): {<key>: any}}, kind: text, (required): bool, (writable): bool,
      (deprecated_since): text, (deprecated_use): text, (renamed_from): [text], (replaced_by): [text],
      (create_only): bool}],
    (actions): [{name: text, (summary): text, (arguments): [*field], (result): [*field], (deadline): number,
      (effects): [text], (role): text}]}
  resource.ls: [&resource {<<: &which {class: text, id: text, key: &values {<attribute>: any}, node: int,
    node_name: text},
    attributes: *values, age_s~: number, (reason): text, (gone): bool, (since)~: time, (unapplied): *values,
    (orphaned): bool, (class_version): int, (units): {<attribute>: text},
    (unreadable): bool, (unreadable_since): time, (last_known): &last_known {<attribute>: {value: any, age_s: number}}}]
  resource.show: *resource
  resource.set: *resource
  resource.define: *resource
  resource.undefine: *resource
  resource.keep: {class: text, key: text, nodes: [int], node_names: [text], (is_in_flight): bool}
  resource.run: {<<: *which, action: text, result: {<name>: any}}
  resource.run --detach: &action_run {<<: *which, run: text, action: text,
    state: queued|running|cancelling|done|failed|cancelled|timeout, who: text, uid: int, submitted: time,
    started~: time, ended~: time, progress~: {message: text, fraction~: number}, result~: {<name>: any},
    error~: *error, warnings: [text]}
  resource.actions: [*action_run]
  resource.wait: *action_run
  resource.cancel: *action_run
  resource.refresh: [resources:DiscoveryOutcome]

  condition.define: conditions:Defined
  condition.examples: text
  condition.undefine: conditions:Undefined
  condition.ls: [{<<: &condition {name: text, class: text, event: text, (select): text, (rearm): text, (for): number,
    (samples): [int], (severity): text, (responses): [text], (summary): text, (built_in): bool, evaluable: bool,
    problems: [{kind: definition|expression|old_release|no_class|orphaned|offline|unreadable|unknown, nodes: [int],
      node_names: [text], reason: text, hint: text}], (pending): int,
    (failing): [{response: text, node: int, node_name: text, alerts: int, since: time, reason: text}]},
    fired: [&alert {node: int, node_name: text, key: *values, since: time, (class): text,
      (stale): bool, (orphaned): bool, (silenced): bool}],
    gone: [*alert]}]
  condition.show: {<<: *condition, records: [{<<: *which, condition: text, judged: text,
    state: &alert_state fired|rearmed|gone|not_evaluable|cleared, (stale): bool, (orphaned): bool,
    (failures): {<response>: {number: int, node: int, since: time, reason: text}},
    last: [{number: int, what: *alert_state, at: time, (values): *values, (reason): text, (due): [text],
      (outcomes): {<response>: text}, (tries): int}]}]}
  condition.clear: {name: text, cleared: [{node: int, node_name: text, class: text, key: *values}]}
  condition.silence: conditions:Silence
  condition.unsilence: conditions:Silence
  condition.silences: [conditions:Silence]
  condition.test: [{node: int, node_name: text, key: *values, holds~: bool, values: *values}]
  condition.test --recording: [{at: time, what: fired|rearmed|gone, node: int, node_name: text,
    key: *values, values: *values}]
  response.define: conditions:Defined
  response.undefine: conditions:Undefined
  response.ls: [conditions:ResponseDefinition]
  response.show: {...: conditions:ResponseDefinition, conditions: [text],
    last: [{at: time, condition: text, what: *alert_state, node: int, node_name: text, key: *values, outcome: text}]}
  response.test: conditions:ResponseTrial

  plugin.ls: [plugins:PluginRow]
  plugin.ls --node all: [{node: int, node_name: text, result: [plugins:PluginRow]}]
  plugin.why: plugins:ExplainedPlugin
  plugin.purge: resources:Purged
  plugin.restart: &restarted_plugin {...: plugins:PluginRow, new_code: bool}
  plugin.restart --node all: [{node: int, node_name: text, result: *restarted_plugin}]
  plugin.log-level: plugins:LogLevel
  plugin.block: plugins:PluginRow
  plugin.unblock: plugins:PluginRow
  plugin.unblock (uninstalled plugin): {name: text}
  plugin.new: {folder: text, created: [text], changed: [text], entry_point: text}
  plugin.check: &findings [{code: text, severity: error|warning, file: text, line: int, column: int, message: text,
    hint: text, fix~: {line: int, column: int, old: text, new: text, sure: bool}}]
  plugin.test: {outcome: passed|failed|no tests|not run}
  plugin.docs: {<package>: text}
  plugin.types: [{file: text, changed: bool}]
  plugin.schema: {<keyword>: any}
  config.check: *findings
  cluster.check: {valid: bool, findings: *findings, unchecked: [{section: text, what: text}]}
  config.show: {<section>: any}
  config.show --origin: [{setting: text, value: any, origin: text}]
  config.schema: {<keyword>: any}

  bus.status: {node: {number: int, name: text, id: text, cluster_id: text, cluster_name: text, boot_id: text},
    security: {mode: curve|open, (key): text, <counter>: int}, callers: [int], waiting: int, last_events: int,
    last_events_bytes: int, (plain_subscribers): int, counters: {<what>: int}, losses: {<what>: int},
    link_loads~: [&link_load {owner: bus|registry, direction: out|in, from_node: int, to_node: int, from_node_name: text,
      to_node_name: text, bytes_per_second: int, rtt_seconds~: number, loss~: number, lossy~: bool, queue_bytes~: int,
      queue_seconds~: number, congested~: bool, topics: [{topic: text, events: bool, share: number}]}],
    parties: [{name: text, services: [text], role: text, uid: int, pid: int, waiting: int, queue: int, queue_bytes: int,
      subscriptions: int, events_dropped: int, (unresponsive): bool, (label): text}],
    (pools): [{service: text, balanced: bool, capacity: int, queued: int,
      workers: [{party: text, concurrency~: int, active: int, requests: int}]}],
    sessions: [&session {peer: text, up: bool, waiting: int, messages_out: int, bytes_out: int, messages_in: int,
      bytes_in: int, resent: int, duplicates: int, gaps: int, refused: int, lost: int, resumed: int, downs: int,
      malformed: int, last_reason: text, rtt: number, (node_name): text}],
    links: [{<<: *session, addresses: [text], address: text, state: text, calm: bool}]}
  log.audit: [{node~: int, node_name~: text, at: time, who: text, uid~: int, what: text, outcome: text,
    (with): {<name>: any}}]
  log.show: [&line {node~: int, node_name~: text, at: time, component: text, level: text, message: text, logger: text,
    (cause): text, (trace): text}]
  bus.services: [{<<: &served {requests: int, errors: int, unanswered: int, rate: number, error_rate: number,
      p50_ms~: number, p99_ms~: number, recent_p50_ms~: number, recent_p99_ms~: number},
      service: text, builtin: bool, shared~: node|cluster, queued: int,
    nodes: [{<<: *served, node: int, name: text, queued: int, providers: [{client: text, pid~: int}]}]}]
  bus.subscriptions: [{name: text, node: int, node_name: text, client: text, services: [text], pid: int, builtin: bool,
    pattern: text, scope: text, nodes: [int], all_nodes: bool, unreachable: [int], backlog~: int, lost: int,
    link_backlog~: int, lost_is_exact: bool, (receives): bool, (reason): text, (published_on): [int], (receives_from): [int]}]
  components: plugins:ComponentOverview
  call: any
  call --node all or --label: {<node>: {(result): any, (error): *error}}
  publish: {topic: text}
  ping: {service: text, node: int, rtt_ms: [number], route: [text], lost: {<broker>: {<what>: int}}, (node_name): text}
  tap --explain: &filter {broker: {by_header: [text], by_message: [text], sample: int}, here: [text]}
  tap.read --explain: *filter
  tap.hist: [{topic: text, count: int, errors: int, unanswered: int, p50_ms~: number, p90_ms~: number, p99_ms~: number,
    max_ms~: number}]
  tap.dissector: text
  metrics --once: [{name: text, type: text, help: text,
    samples: [{name: text, labels: {<label>: text}, value: number}]}]
  reload: plugins:Reload
  reload --node all: [{node: int, node_name: text, result: plugins:Reload}]
  doctor: [health:Finding]
  support-bundle: {file: text, bytes: int, files: [text], missing: [{file: text, reason: text}], not_searched_for: [text]}
  explain: [&meaning {code: text, exit_code: int, meaning: text}]
  explain CODE: {<<: *meaning, (errors): [text]}
  explain SCHEMA: {<keyword>: any}
  version: {covey: text, python: text, system: text, libraries: {<name>~: text}}

  lab.up --detach: &lab {(etcd): [{name: text, pid~: int, running: bool, url: text, log: text}],
    dir: text, cluster: text, port: int, nodes: [{node: int, name: text, pid~: int, running: bool,
    state~: text, addresses: [text], state_dir: text, log: text}]}
  lab.status: *lab
  lab.down: [&ended {node: int, name: text, pid: int, how: stopped|killed}]
  lab.stop: *ended
  lab.start: {node: int, name: text, pid: int, log: text}
  lab.kill: {node: int, name: text, pid: int, processes: int, ms: number}
  lab.pause: &frozen {node: int, name: text, pid: int, processes: int}
  lab.resume: *frozen
  lab.cut: {from: int, to: int, one_way: bool, networks: [text], addresses: [text], from_name: text, to_name: text}
  lab.heal: {nodes: [int]}
  lab.clone: &machines [{machine: text, state: text, reason: text}]
  lab.swap-disk: *machines
  lab.run: [{do: text, seconds: number}]

# Lines of streaming output, which have no envelope.
lines:
  lab.up: *lab
  registry.watch: {revision: int, events: [{type: put|delete, key: text, value: any}]}
  registry.watch (compacted history): {compacted: int}
  resource.watch: {<<: *which, at: time, type: appeared|changed|gone, attributes: *values, changed: [text],
    (unreadable): bool, (unreadable_since): time, (reason): text, (last_known): *last_known}
  group.watch: &event {kind: text, sequence: int, view: int, who: [{node: int, member: text, node_name~: text}],
    body: any, members: int, missed: int}
  group.join: *event
  subscribe: {topic: text, body: any, source: text, sequence: int, missed: int, cause: text, welcome: bool,
    published_at: time, (headers): {<name>: text}, (binary): &binary {<pointer>: hex|utf-8}}
  network.traffic --watch: *traffic
  web: {url: text, listen: text, token~: text}
  log.show --follow: *line
  top: {at: time, cluster~: text, state~: text, registry~: text, (link_loads)~: [*link_load],
    nodes: [{number: int, name: text, state: text, (health): down|unknown, (other_cluster): text}],
    (failover)~: [{name: text, state: text, node~: text, reason: text, outdated: bool}],
    services: [{topic: text, rate: number, p50_ms~: number, p99_ms~: number, errors: int, unanswered: int}],
    resources: [{class: text, key: *values, attributes: *values, changed: [text]}]}
  tap: &message {at: time, node: int, direction: in|out, kind: request|reply|error|event|control, source: text,
    destination: text, topic: text, id: int, cause: text, size: int, (skew_ms): number, (body): any,
    (classes): {<class>: int}, (undecodable): text, (binary): *binary, (lost): int, (latency_ms): number,
    from: text, to: text, (undelivered): text, (error): *error, (expected): bool, (headers): {<name>: text},
    (gap): &gap {node: int, since: time, until: time, reason: text, counted: bool, (node_name): text}, (node_name): text}
  tap --pairs: &pair {<<: [*message, &answered {(late): bool, (answer_size): int,
    (answer_body): any}], answer: &how reply|error|none|awaited|unseen}
  tap --trace: &step {<<: [*message, *answered], (answer): *how, depth: int, nodes: [int], (internal): bool,
    node_names: [text], (job): {queue: text, id: text, outcome: text, (error): *error}}
  tap --brief: &entry {at: time, type: call|event|job, from: text, to: text, what: text, outcome: text, failed: bool,
    trace: text, cause: text, topic: text, source: text, id: int, node: int, (node_name): text, (latency_ms): number,
    (error): *error, (undelivered): text, (late): bool, (job): text, (attempt): int, (attempts): int, (depth): int,
    (headers): {<name>: text}, (body): any, (answer_body): any, (binary): *binary, (classes): {<class>: int},
    (undecodable): text, (retried)~: bool, (lost_worker): bool, (uncaptured): [body|answer_body]}
  tap --brief (gap): &gap_line {gap: *gap}
  tap --brief (loss): &loss {lost: int}
  tap (summary): &summary {summary: {passed: int, matched: int, shown: int, dropped: int, undecodable: int,
    sampled_out: int, (unread): int, (hidden): int}, (gaps): [*gap]}
  tap.read: *message
  tap.read --pairs: *pair
  tap.read --trace: *step
  tap.read --brief: *entry
  tap.read --brief (gap): *gap_line
  tap.read --brief (loss): *loss
  tap.read (summary): *summary
  tap.snap: *summary
  tap.play: *message
  tap.play (summary): *summary
  tap.play --calls: {call: text, trace: text, arguments: any, recorded: &outcome {(reply): any, (error): any},
    replayed: *outcome, fields: [text]}

# Commands that print only errors.
silent: [node.start]
