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
error: {schema: text, error: &error {code: text, message: text, hint: text}}

# The envelope's `data` field.
answers:
  node.ls: [&node {number: int, name: text, id: text, boot_id~: text,
    state: online|offline|pending online|pending offline, addresses: [text], port: int, definition_id: text,
    (version)~: text, (health): down|unknown}]
  node.show: &node_show {<<: *node, (phase): text, (reason): text, (code): text, (waiting_for): [text]}
  node.init: {file: text, key_file~: text, key~: text, adapters: [text], written: bool}
  node.install: {unit: text, written: bool}
  node.restart: {unit: text, node_state: text, services: [text]}
  node.prepare: {token: text, id: text, expires: time, key: text, name: text, addresses: [text]}
  node.prepare --ls: {tokens: [{id: text, state: text, made: time, expires: time}], refused: {<reason>: int}}
  node.prepare --cancel: {cancelled: [text]}
  node.define: &definition {number: int, name: text, id: text, definition_id: text, addresses: [text], port: int,
    key: text, (created): bool}
  node.modify: *definition
  node.undefine: {number: int, name: text, erased: bool}
  node.readmit: {name: text}
  node.forget: {name: text, id: text, proved: bool}
  node.online: &accepted {number: int, name: text, state: text, reason: text}
  node.online --wait: *node_show
  node.offline: *accepted
  node.offline --wait: *node_show
  node.move: {from~: text, to~: text, ms: number, steps: [{step: text, ms: number, what: text}]}
  node.verdict: {original~: text, local~: text, global~: text, scenario~: int, action: text, reason: text, code: text,
    fix~: text}
  node.boot-log: [{step: int, component: text, event: text, at~: time, ms~: number, how: done|remote|waiting|failed,
    waiting_for~: text}]

  cluster.ls: [{name: text, id: text, current: bool, target: bool}]
  cluster.status: &cluster {name~: text, id~: text, quorate: bool, node_state: text, reason: text, nodes: [*node],
    (enrolling): bool, view: {id~: [int], members: [int]},
    registry: {writable: bool, phase: &phase offline|stale|reads|writes, incarnation~: [int], revision~: int,
      primary~: int, (closed_because)~: text, (tolerates): int, (size_bytes)~: int, (quota_bytes)~: int,
      (tolerates_now)~: int, (primary_name)~: text,
      (etcd): &etcd {endpoints: [text], endpoint: text, prefix: text, problem~: {message: text, hint: text,
        kind: unreachable|credentials|no_space|rolled_back|missing|obsolete|unconfigured}},
      servers: &servers [{number: int, state: primary|follower|learner|damaged|offline, voter: bool,
        incarnation~: [int], lag~: int, (outdated): bool, (disk_full): text, (name): text}]},
    (services)~: [{name: text, state: text, node~: text, reason: text}],
    (alerts)~: [{condition: text, severity: text, node: text, key: {<name>: any}, since: time, stale: bool}],
    (failing_responses)~: [{response: text, condition: text, node: text, since: time, reason: text}],
    (failed_plugins): [{node: text, name: text, reason: text}], (unchecked): {<part>: text}}
  cluster.wait-for: *cluster
  cluster.views: [{id: [int], members: [int], joined: [int], left: [int], at~: time, boot_ids: [text], hash: text,
    (names): {<number>: text}}]
  cluster.define: {name: text, id: text, node: *definition, (created): bool}
  cluster.apply: &applied {plan: bool, changed: bool, revision~: int, kept: {<section>: [text]},
    (node_changes): [{section: text, name: text, nodes: [text], class: text, key: text,
      action: define|set|skip|release|undefine|unknown, note: text}],
    changes: &changes [{section: text, name: text, action: create|update|delete, before: any, after: any}]}
  cluster.history: [{version: int, at: time, by: text, command: text, count: int,
    changes: [{section: text, name: text, action: create|update|delete}]}]
  cluster.drift: {clean: bool, nodes: int, corrected: [{node: int, node_name: text, name: text, at: time, message: text}],
    differences: [{node: int, node_name: text, kind: text, name: text, state: differs|unknown, message: text, hint: text}]}
  cluster.diff: {from: int, to~: int, changes: *changes}
  cluster.rollback: {<<: *applied, version: int}
  cluster.dump: {<section>: any}
  cluster.secret.new: &secret_file {file: text, secrets: int}
  cluster.secret.rotate: *secret_file
  cluster.secret.retire: *secret_file
  cluster.modify: *named
  cluster.undefine: {name: text, id: text, nodes: [{number: int, name: text, erased: bool, error~: *error}]}
  cluster.online: &said [{number: int, name: text, state~: text, error~: *error}]
  cluster.offline: *said
  cluster.balance: {moves: [{number: int, name: text, from: text, to: text, pool: text, reason: text,
    state: planned|done|failed|not tried, ms~: number, error~: *error}]}

  registry.status: {phase: *phase, writable: bool, closed_because~: text, incarnation~: [int], epoch: int,
    revision~: int, primary~: int, servers: *servers, tolerates: int, (history_start): int, (keys): int, (format): int,
    (state_hash): text, damaged: &damage [{path: text, position~: int, reason: text}], repaired: *damage,
    (direct): [{number: int, up: bool, silence~: number, by_brokers: int, messages_out: int, bytes_out: int,
      messages_in: int, bytes_in: int, resent: int, lost: int, malformed: int, downs: int, reason: text}],
    (direct_refused): {<reason>: int}, (engine): embedded|etcd, (etcd): *etcd, (size_bytes)~: int, (quota_bytes)~: int,
    (tolerates_now)~: int, (primary_name)~: text}
  registry.quota: {size_bytes~: int, quota_bytes~: int}
  registry.accept-rollback: {generation: int, revision: int}
  registry.get: {key: text, value: any, revision: int, mod_revision: int, consistency: linear|stale, (lease): text}
  registry.ls: [{key: text, value: any, mod_revision: int, (lease): text}]
  registry.put: &written {revision: int, succeeded: bool, (lease): text}
  registry.locks: [{name: text, token: int, value: any, node: text, pid: int, lease: text, waiting: int}]
  lease.grant: &lease {lease: text, ttl: number}
  lease.renew: *lease
  lease.revoke: {lease: text, revision: int}
  lease.show: {<<: *lease, remaining: number, uid: int, node: int, keys: [text], (node_name): text}
  lease.ls: [{<<: *lease, remaining: number, uid: int, node: int, key_count: int, (node_name): text}]
  registry.delete: *written
  registry.txn: *written
  registry.define-server: &listed {servers: *servers}
  registry.undefine-server: *listed
  registry.online: *listed
  registry.offline: *listed
  registry.export: {file~: text, prefix: text, exported: &exported {cluster: text, id: text, revision: int, at: time},
    keys: {<key>: any}}
  registry.export FILE: {file: text, prefix: text, exported: *exported, keys: int}
  registry.import: {file: text, dry_run: bool, created: [text], changed: [text], unchanged: int, transactions: int,
    revision~: int}
  registry.backup: {file: text, bytes: int, cluster: *named, taken_at: time, revision: int, incarnation: [int],
    keys: int, consistency: text}
  registry.backups: [{name: text, directory: text, every_seconds: number, keep: int, age_seconds~: number,
    overdue: bool, copies: int, nodes: [{number: int, name: text, responded: bool, age_seconds~: number,
      running_seconds: number, error: text, count: int, files: [&backup_file {file: text, schedule: text, node: text,
        sequence: int, cluster_id: text, cluster_name: text, taken_at: time, incarnation: [int], revision: int,
        keys: int, bytes: int}]}]}]
  registry.backups DIRECTORY: {files: [*backup_file], unreadable: [text]}
  registry.restore: {file: text, node_file: text, state: text, cluster: *named, taken_at: time, keys: int,
    before: [int], incarnation: [int], node: {number: int, name: text}, replaces~: text, others: [int],
    consistency: text, (etcd_prefix): text}
  registry.adopt: {node_file: text, state: text, cluster: *named, taken_at: time, keys: int, before: [int],
    incarnation: [int], node: {number: int, name: text}, replaces~: text, others: [int], etcd_prefix: text}
  registry.force: {cluster: *named, best: int, state: text, servers: [int], missing: [int], doubtful~: [int],
    unsure: int, (incarnation): [int], copies: [{number: int, state: text, path: text, aside: bool, sound: bool,
      generation: int, incarnation~: [int], committed~: int, revision~: int, damaged: *damage}]}

  network.ls: [{name: text, id: text, subnets: [text], priorities: {<service>: int}}]
  network.define: &network {name: text, id: text, priorities: {<service>: int}}
  network.modify: *network
  network.priority: *network
  network.undefine: {name: text}
  network.explain: {service: text, from: int, addresses: [{address: text, node: int, subnet: text, network: text,
    priority~: int, hops: int, local: bool, (node_name): text}], rejected: [{address: text, reason: text}],
    (from_name): text}
  network.measure: [{from: text, to: text, address: text, hops~: int, known: int}]
  network.traffic: [&traffic {network: text, service: text, messages_out: int, messages_in: int, bytes_out: int,
    bytes_in: int}]
  subnet.ls: [{<<: &subnet {id: text, name: text, prefix: text, network: text, hops: {<subnet>: int}}, addresses: int,
    defined: bool}]
  subnet.define: *subnet
  subnet.modify: *subnet
  subnet.undefine: {subnet: text}
  address.ls: [&address {id: text, address: text, mask: int, node: int, name: text, subnet: text, network: text}]
  address.define: *address
  address.modify: *address
  address.undefine: {address: text}

  liveness.status: {state: text, quorate: bool, frozen: bool, leading: bool, leader: {epoch: int, node~: int},
    view~: {id: [int], hash: text, at~: time, members: [{number: int, name: text, boot_id: text, state: text}]},
    since_s: number, waits_s: number, late_steps: int, suspects: [int], tasks_failed: [text],
    networks: {<network>: int}, peers: [{number: int, state: text, silent_s: number}], probes: {<what>: int},
    not_understood: {<node>: int}}
  liveness.paths: [{network: text, from: text, to: text, from_node: int, to_node: int, state: ok|one-way|down|unknown,
    arrives~: bool, rtt_ms~: number, (from_node_name): text, (to_node_name): text}]

  failover.ls: &services [&service {name: text,
    state: running|failing|starting|stopping|waiting|stopped|paused|blocked|unknown,
    node~: text, reason: text, paused: bool, failures: int, token~: int, nodes: [text],
    resources: [{class: text, key: text}], lease_s: number, stop_timeout_s: number, (enabled): bool,
    (pending_restart): [text], (paused_for)~: text}]
  failover.define: [{<<: *service, change: created|updated|unchanged}]
  failover.undefine: {name: text, stopped: bool}
  failover.why: {<<: *service, explanation: [text]}
  failover.move: *service
  failover.stop: *service
  failover.start: *service
  failover.standby: *services
  failover.unstandby: *services
  failover.history: [{service: text, at: time, node: text, event: text, detail: text}]
  failover.pause: *services
  failover.resume: *services
  failover.clear: *services

  group.ls: [{name: text, view: int, members: int, sequence: int, phase: text}]
  group.show: {name: text, view: int, sequence: int, state: any, phase: text, voted: [text], fast: [int],
    members: [&member {node: int, boot_id: text, member: text, joined: int, (node_name): text}]}
  group.state: {name: text, state: any}
  group.broadcast: &told {group: text, view: int, sequence: int}
  group.expel: *told
  group.propose: *told
  group.transcript: [{protocol: int, op: text, proposer: *member, target~: *member, body: any, phases: int,
    default: approve|reject, outcome: decided|rejected|withdrawn, votes: [{phase: int, node: int, member: text,
      vote: approve|reject|continue, why: text, how: text, (node_name): text}]}]

  resource.classes: [{class: text, version: int, controller: text, nodes: [int], (scope): cluster|node,
    node_names: [text]}]
  resource.class: {name: text, version: int, controller: text, nodes: [int], node_names: [text], key: [text],
    (summary): text,
    (discover_every): number, (poll_every): number, (depends): [text], (format): int, (scope): cluster|node,
    attributes: [{<<: &field {name: text, type: text, (many): bool, (unit): text, (has_default): bool, (default): any,
      (sensitive): bool, (summary): text, (optional): bool, (enum): [any], (min): any, (max): any,
      (counter): bool, (fields): [{<key>: any}], (values): {<key>: any}}, kind: text, (required): bool, (writable): bool,
      (deprecated_since): text, (deprecated_use): text, (renamed_from): [text]}],
    (actions): [{name: text, (summary): text, (arguments): [*field], (result): [*field], (deadline): number,
      (effects): [text]}]}
  resource.ls: [&resource {<<: &which {class: text, id: text, key: &values {<attribute>: any}, node: int,
    node_name: text},
    attributes: *values, age_s~: number, (reason): text, (gone): bool, (since)~: time, (unapplied): *values,
    (orphaned): bool, (class_version): int, (units): {<attribute>: text},
    (unreadable): bool, (unreadable_since): time, (last_known): &last_known {<attribute>: {value: any, age_s: number}}}]
  resource.show: *resource
  resource.set: *resource
  resource.define: *resource
  resource.undefine: *resource
  resource.run: {<<: *which, action: text, result: {<name>: any}}
  resource.run --detach: &action_run {<<: *which, run: text, action: text,
    state: queued|running|cancelling|done|failed|cancelled|timeout, who: text, uid: int, submitted: time,
    started~: time, ended~: time, progress~: {message: text, fraction~: number}, result~: {<name>: any},
    error~: *error, warnings: [text]}
  resource.actions: [*action_run]
  resource.wait: *action_run
  resource.cancel: *action_run
  resource.refresh: [{name: text, state: done|failed|late, reason: text}]

  condition.define: &defined {conditions: [text], responses: [text]}
  condition.examples: text
  condition.undefine: {name: text}
  condition.ls: [{<<: &condition {name: text, class: text, event: text, (select): text, (rearm): text, (for): number,
    (samples): [int], (severity): text, (responses): [text], (summary): text, (built_in): bool, evaluable: bool,
    problems: [{kind: definition|expression|old_release|no_class|orphaned|offline|unreadable|unknown, nodes: [int],
      node_names: [text], reason: text, hint: text}], (pending): int,
    (failing): [{response: text, node: int, node_name: text, alerts: int, since: time, reason: text}]},
    fired: [&alert {node: int, node_name: text, key: *values, since: time, (class): text,
      (stale): bool, (orphaned): bool}],
    gone: [*alert]}]
  condition.show: {<<: *condition, records: [{<<: *which, condition: text, judged: text,
    state: &alert_state fired|rearmed|gone|not_evaluable|cleared, (stale): bool, (orphaned): bool,
    (failures): {<response>: {number: int, node: int, since: time, reason: text}},
    last: [{number: int, what: *alert_state, at: time, (values): *values, (reason): text, (due): [text],
      (outcomes): {<response>: text}, (tries): int}]}]}
  condition.clear: {name: text, cleared: [{node: int, node_name: text, class: text, key: *values}]}
  condition.test: [{node: int, node_name: text, key: *values, holds~: bool, values: *values}]
  condition.test --recording: [{at: time, what: fired|rearmed|gone, node: int, node_name: text,
    key: *values, values: *values}]
  response.define: *defined
  response.undefine: {name: text}
  response.ls: [&response {name: text, (command): [text], (event): text, (log): text, (on): text, (days): text,
    (hours): text, (deadline): number, (summary): text, (webhook): *values, (repeat): number, (retry_for): number}]
  response.show: {<<: *response, conditions: [text],
    last: [{at: time, condition: text, what: *alert_state, node: int, node_name: text, key: *values, outcome: text}]}
  response.test: {name: text, ended: text, (failed): bool}

  plugin.ls: [&plugin {name: text, group: text, package: text, version: text, classes: [text], reason: text,
    state: found|running|blocked|failed|shadowed|incompatible, (idle): bool}]
  plugin.why: {<<: *plugin, story: [text]}
  plugin.purge: {name: text, classes: [text], resources: int, alerts: int, skipped: [int], conditions: [text]}
  plugin.restart: {<<: *plugin, new_code: bool}
  plugin.log-level: {name: text, level: debug|info|warning|error|default}
  plugin.block: *plugin
  plugin.unblock: *plugin
  plugin.unblock (uninstalled plugin): {name: text}
  plugin.new: {folder: text, created: [text], changed: [text], entry_point: text}
  plugin.check: &findings [{code: text, severity: error|warning, file: text, line: int, column: int, message: text,
    hint: text, fix~: {line: int, column: int, old: text, new: text, sure: bool}}]
  plugin.test: {outcome: passed|failed|no tests|not run}
  plugin.docs: {<package>: text}
  plugin.types: [{file: text, changed: bool}]
  plugin.schema: {<keyword>: any}
  config.check: *findings
  config.show: {<section>: any}
  config.show --origin: [{setting: text, value: any, origin: text}]
  config.schema: {<keyword>: any}

  bus.status: {node: {number: int, name: text, id: text, cluster_id: text, cluster_name: text, boot_id: text},
    security: {mode: curve|open, (key): text, <counter>: int}, callers: [int], waiting: int, last_events: int,
    last_events_bytes: int, (plain_subscribers): int, counters: {<what>: int}, losses: {<what>: int},
    parties: [{name: text, services: [text], role: text, uid: int, pid: int, waiting: int, queue: int, queue_bytes: int,
      subscriptions: int, events_dropped: int}],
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
      p50_ms~: number, p99_ms~: number}, service: text, builtin: bool, shared~: node|cluster, queued: int,
    nodes: [{<<: *served, node: int, name: text, queued: int, providers: [{client: text, pid~: int}]}]}]
  components: {functions: &needs {<name>: [text]}, data: *needs, offered_by: {<function>: text}, order: [text],
    text: text, dot: text, ready: [text], running: [text], waiting: *needs, crashed: {<process>: text}}
  call: any
  publish: {topic: text}
  ping: {service: text, node: int, rtt_ms: [number], route: [text], lost: {<broker>: {<what>: int}}, (node_name): text}
  tap --explain: &filter {broker: {by_header: [text], by_message: [text], sample: int}, here: [text]}
  tap.read --explain: *filter
  tap.hist: [{topic: text, count: int, errors: int, unanswered: int, p50_ms~: number, p90_ms~: number, p99_ms~: number,
    max_ms~: number}]
  tap.dissector: text
  metrics --once: [{name: text, type: text, help: text,
    samples: [{name: text, labels: {<label>: text}, value: number}]}]
  reload: {file: text, applied: bool, changed: [{setting: text, at_once: bool, (enrolment_only): bool,
    (services): [text]}],
    (plugins): [{name: text, group: text, change: added|removed|updated, (services): [text]}],
    (actions): [{controller: text, id: text, class: text, key: any, action: text, seconds: number}]}
  doctor: [{code: text, severity: error|warning, node~: int, message: text, hint: text, (node_name): text}]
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
    (binary): &binary {<pointer>: hex|utf-8}}
  network.traffic --watch: *traffic
  web: {url: text, listen: text, token~: text}
  log.show --follow: *line
  top: {at: time, cluster~: text, state~: text, registry~: text,
    nodes: [{number: int, name: text, state: text, (health): down|unknown}],
    services: [{topic: text, rate: number, p50_ms~: number, p99_ms~: number, errors: int, unanswered: int}],
    resources: [{class: text, key: *values, attributes: *values, changed: [text]}]}
  tap: &message {at: time, node: int, direction: in|out, kind: request|reply|error|event|control, source: text,
    destination: text, topic: text, id: int, cause: text, size: int, (skew_ms): number, (body): any,
    (classes): {<class>: int}, (undecodable): text, (binary): *binary, (lost): int, (latency_ms): number,
    (gap): &gap {node: int, since: time, until: time, reason: text, counted: bool, (node_name): text}, (node_name): text}
  tap --pairs: &pair {<<: [*message, &answered {(late): bool, (answer_size): int,
    (answer_body): any}], answer: &how reply|error|none|awaited|unseen}
  tap --trace: &step {<<: [*message, *answered], (answer): *how, depth: int, nodes: [int], from: text, to: text,
    (error): *error, node_names: [text]}
  tap (summary): &summary {summary: {passed: int, matched: int, shown: int, dropped: int, undecodable: int,
    sampled_out: int, (unread): int}, (gaps): [*gap]}
  tap.read: *message
  tap.read --pairs: *pair
  tap.read --trace: *step
  tap.read (summary): *summary
  tap.snap: *summary
  tap.play: *message
  tap.play (summary): *summary

# Commands that print only errors.
silent: [node.start]
