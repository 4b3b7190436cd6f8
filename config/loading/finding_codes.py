"""Finding codes and their `covey explain` texts. Those of exceptions and plugin components are declared with them."""

# These exist once for each kind of file: `config.unknown_key` in a node's YAML, `description.unknown_key` in a
# resource description.
_ANY_FILE: dict[str, str] = {
    "no_file": "The file does not exist. Relative paths are resolved against the working directory.",
    "unreadable": "The path is a directory, or you lack permission to read it. The message gives the reason.",
    "too_large": "The file exceeds the limit on size, nesting depth or alias expansion. Simplify it.",
    "not_text": "The file contains invalid UTF-8 or a character that YAML forbids. Save it as UTF-8 text.",
    "empty": "The file is empty or contains only comments. Add the required sections.",
    "documents": "A `---` line starts a second YAML document. Remove the line, or split the file.",
    "syntax": "Invalid YAML syntax. The rest of the file was not read, so check it again after fixing this.",
    "tab": "YAML does not allow tabs here. Indent with spaces.",
    "tag": "Explicit YAML tags (`!name`, `!!int`) are not supported. Quote a value to make it a string.",
    "bad_key": "A key must be a string, not a number, boolean, null or list. Quote it.",
    "duplicate_key": "A key appears twice in one section. The message gives both lines. Remove one.",
    "merge_key": "A merge key (`<<`) takes a mapping or a list of mappings, and appears once in a section.",
    "invisible": "A no-break or zero-width space, usually from pasted text, is not a space to YAML. Replace it.",
    "altered_number": "A template prints a number such as `1.10` in its shortest form. Put it in quotes.",
    "leading_zero": "An integer such as `0644` is decimal, as in YAML 1.2. Drop the zero, or write `0o644` for octal.",
    "bad_variable": "A variable is malformed or not UTF-8. Write `${env:NAME}`, not `${NAME}`, or `${env:NAME:-text}`.",
    "unset_variable": "An environment variable is not set. Set it, or give a default: `${env:NAME:-default}`.",
    "unknown_key": "The key is not valid in this section. The hint lists the allowed keys and the closest match.",
    "missing": "A required key is missing. The hint shows an example.",
    "wrong_type": "The value has the wrong type. A boolean is `true`, `false`, `yes`, `no`, `on` or `off`.",
    "bad_value": "The value is not allowed or has the wrong format. The hint shows valid values.",
    "out_of_range": "The number, duration or size is too small or too large. The message gives the limit.",
    "bad_length": "The string or list is too short or too long. The message gives the limit.",
    "needs_unit": "A duration or size requires a unit, for example `3s` or `10MiB`.",
    "bad_duration": "Not a duration. Write numbers with units, larger units first: `250ms`, `3s`, `5min`, `1h30m`.",
    "bad_size": "Not a size. Write a number and a unit: `512B`, `64KiB`, `512Mi`, `1GB`. `M` alone is ambiguous.",
}

_KINDS = ("config", "description", "balance", "condition", "scenario", "cluster")

FINDINGS: dict[str, str] = {
    **{f"{kind}.{code}": text for kind in _KINDS for code, text in _ANY_FILE.items()},
    "config.bad_name": "A node name has up to 63 letters, digits, `-`, `_` and `.`, and cannot be all digits.",
    "scenario.command": "A scenario step must be a covey command, written as on the command line.",
    "scenario.node": "A step refers to a node that is not in the lab. `nodes:` sets the number of nodes.",
    "config.bad_address": "Each adapter is an ADDRESS/PREFIX such as `10.1.2.3/24` or `fd00::3/64`, a subnet such as "
    "`10.1.2.0/24`, an interface name or a host name.",
    "config.duplicate_address": "An address is listed twice. Each interface must have a unique address.",
    "config.not_loopback": "Without encryption (`security: {mode: open}`), only 127.0.0.0/8 and ::1 are allowed. "
    "Anyone able to reach another address could control the node.",
    "config.unknown_user": "The user or group does not exist, so the entry is ignored. Correct it or create the user.",
    "config.path_too_long": "The socket paths under the state directory exceed the system limit of 107 bytes. Choose "
    "a shorter path.",
    "config.unknown_source": "The identity source is not installed. The hint lists the available sources.",
    "config.unknown_controller": "The controller is not installed on this node. The hint lists the available "
    "controllers, and `covey plugin ls` shows packages that failed to load.",
    "config.unknown_component": "No plugin component of this name is installed on this node. The hint lists the "
    "available ones. Core components cannot be configured or disabled under `components`.",
    "config.duplicate_middleware": "A name is listed twice under `middleware`. Keep one of them.",
    "config.unusable_middleware": "No working plugin supplies this middleware, or several do. The node starts, but its "
    "third-party controllers and components do not.",
    "config.no_options": "This controller or component has no options. Remove `options`.",
    "description.unknown_type": "Unknown type. The hint lists the valid types. Write a list type as `[string]`.",
    "description.bad_name": "Class, attribute, action and argument names start with a letter, have up to 64 letters, "
    "digits and `_`, and cannot be Python keywords.",
    "description.undeclared_attribute": "The key, an effect or a replacement names an unknown attribute.",
    "description.bad_key_attribute": "A key attribute must be persistent and appear once in `key`. It cannot be a "
    "list, a map, a record, a float, optional, writable, sensitive or renamed.",
    "description.unit_without_number": "Only numbers have a unit. A duration is always in seconds.",
    "description.bad_default": "The default does not match the declared type. Durations require a unit.",
    "description.needs_format_2": "Enums, ranges, optional values, maps, records and `renamed_from` need `covey: 2`. "
    "With it, the controller's code receives `datetime`, `timedelta` and `bytes` values.",
    "description.needs_format_3": "`counter` and a class's `format` need `covey: 3`, which is otherwise like format 2.",
    "description.needs_format_4": "This key or type needs `covey: 4`, which is otherwise like format 3.",
    "description.needs_format_5": "This key needs `covey: 5`, which is otherwise like format 4.",
    "description.needs_format_6": "This key needs `covey: 6`, which is otherwise like format 5.",
    "description.bad_constraint": "`enum`, `min`, `max`, `counter`, `fields` or `values` does not fit the type.",
    "description.bad_rename": "An earlier name in `renamed_from` is still declared, or belongs to two attributes.",
    "description.bad_depends": "A class cannot depend on itself.",
    "plugin.bad_value": "A controller reported a value of the wrong type. The value was discarded.",
    "plugin.task_failed": "A controller's background task failed. The values that only it reports are unknown.",
    "plugin.bad_key": "A discovered resource has a key that does not match its class. The resource was discarded.",
    "plugin.unknown_class": "A controller reported a resource of an undeclared class. The resource was discarded.",
    "plugin.duplicate_resource": "A controller reported two resources with the same key. The first is listed.",
    "plugin.no_package": "The directory contains no pyproject.toml, so there is no package to check.",
    "plugin.bad_project": "pyproject.toml is unreadable or invalid. Fix it and run the check again.",
    "plugin.no_entry_point": "The package has no entry point in one of covey's groups, so nodes cannot find it.",
    "plugin.bad_entry_point": "An entry point names a module or a class that is not in the package. The form is "
    '`NAME = "package.module:Class"`.',
    "plugin.no_dependency": "The package does not depend on covey. Add covey to its `dependencies`.",
    "plugin.missing_data": "The description file is not included in the package data, so the installed controller "
    "would fail. The hint shows the line to add to pyproject.toml.",
    "plugin.syntax": "A module cannot be parsed, so it was not checked against the description.",
    "plugin.no_description": "The controller has no description file, or the file is not next to its module.",
    "plugin.wrong_name": "The controller name differs from its entry point name. The entry point name is used.",
    "plugin.missing_method": "The class lacks a method that its description needs: `discover` always, `read` for "
    "dynamic attributes, `set` for writable ones, `define` for required ones.",
    "plugin.never_reported": "The code never reports a declared class or attribute. Report it or remove it.",
    "plugin.undeclared_action": "A method is marked with an undeclared action, so it can never be called.",
    "plugin.missing_action": "No method implements a declared action. The controller would not load.",
    "plugin.bad_arguments": "A method's parameters do not match its action. The controller would not load.",
    "plugin.blocking_call": "A blocking call in a coroutine stalls the controller's other calls. Use a synchronous "
    "method, which runs in its own thread.",
    "plugin.missing_module": "An imported module is not installed, so the controller would not load. Correct the "
    "name, or add it to the package's dependencies.",
    "plugin.undefined_name": "A name is used but never defined or imported. This raises NameError at run time.",
    "plugin.inner_import": "Import only from `covey`, `covey.errors` and `covey.testing`. Internal modules may change "
    "in any release.",
    "plugin.bad_hook": "A set-up or tear-down hook cannot be called as written, or a plugin of the group `covey` fails "
    "when it is loaded.",
    "plugin.unknown_hook": "A function is marked with `covey.hookimpl`, but this version has no hook of its name, so "
    "the plugin will not load. Correct the name, or pass `optionalhook=True` if the hook belongs to a later version.",
    "plugin.thread_bound": "The controller keeps an object that works only on the thread that created it. Mark the "
    "class with `@covey.single_threaded`.",
    "plugin.stale_types": "A generated module is missing or older than its description. Run `covey plugin types`.",
    "balance.too_many": "The clusters request more nodes than the pool contains. Lower the counts, or add nodes.",
    "balance.duplicate_node": "A node is listed more than once. Each node can appear once, in one pool.",
    "balance.unknown_cluster": "A schedule refers to a cluster that is not in the pool. Add it to the pool's "
    "`clusters` with its default node count.",
    "cluster.bad_name": "A name has up to 63 letters, digits, `-`, `_` and `.`, and cannot be all digits. A subnet can "
    "also be named by its prefix.",
    "cluster.unknown_service": "No component or client provides the service, so it cannot have a priority.",
    "cluster.unverified": "`covey cluster check` does not know this name. `covey cluster apply --plan` checks it.",
    "cluster.unknown_network": "The network is not defined in this file or the cluster. See `covey network ls`.",
    "cluster.unknown_subnet": "The subnet is not defined in this file or the cluster. Write its prefix instead.",
    "cluster.overlap": "Two subnets would overlap. One of them may be in the cluster and not in the file.",
    "cluster.unreachable": "Every network of a node would have priority 0 for a core service. Keep one enabled.",
    "cluster.literal_secret": "A sensitive value is written in the cluster file, whose settings and history every "
    "operator can read. Write `{file: PATH}`, and store the value in that file on each node, with mode 0600.",
    "cluster.in_use": "The change would remove a network, response, resource or address range that is still in use.",
    "cluster.other_owner": "The entry belongs to another owner than the file's. `--take-over` changes its owner.",
    "cluster.refused": "The plugin that serves this section rejected the value. The message gives the reason.",
    "condition.bad_name": "A name has up to 63 letters, digits, `-`, `_` and `.`, and cannot be all digits.",
    "condition.bad_expression": "The expression is invalid for its class. The carets mark the position. `covey "
    "resource class CLASS` lists the attributes and their units.",
    "condition.unknown_class": "No node has this class, so the condition cannot fire. See `covey resource classes`.",
    "condition.unknown_response": "The response is not defined in this file or the cluster. See `covey response ls`.",
    "condition.not_one_way": "A response needs exactly one of `command`, `webhook`, `event` and `log`. A "
    "condition can have several responses.",
    "condition.for_and_samples": "A condition can use `for` or `samples`, but not both.",
    "doctor.state_dir": "The state directory is not writable by the user that starts the node.",
    "doctor.not_here": "An entry of `node.adapters` matches no address of this host. A node starts if another entry "
    "does, and listens on the missing address when it appears.",
    "doctor.name": "`node.name` applies only when a node is defined. Rename it with `covey node modify`.",
    "doctor.open_files": "The daemon's limit on open files is low or nearly used up, so it refuses new clients. Raise "
    "the hard limit (`ulimit -n`, or `LimitNOFILE=` in a systemd unit) and restart the node.",
    "doctor.systemd_unit": "The node's systemd unit lacks a setting that failover, actions or reloads depend on. "
    "Run `covey node install` again, or edit a unit of your own, and run `systemctl daemon-reload`.",
    "doctor.port_taken": "A required port is in use. A node needs its port and the next one, for TCP and UDP.",
    "doctor.no_daemon": "No daemon is using the state directory. Run `covey node start`, or start its service.",
    "doctor.hung": "The daemon holds the state directory but does not respond. It is suspended, overloaded or hung. "
    "Check the process and its log.",
    "doctor.no_folder": "The state directory does not exist. Check --state, or create it with `covey node start`.",
    "doctor.damaged_file": "A local file is truncated, edited or unreadable. It is ignored and left unchanged. "
    "Restore it from a backup, or define the node again.",
    "doctor.disk": "The state directory is low on disk space. Free some: a registry server stops if it cannot write.",
    "doctor.silent": "A defined node does not respond to DCM requests. Its daemon, its host or the network is down.",
    "doctor.failed": "A node failed to join. The message gives the reason, and its boot log the last step reached.",
    "doctor.identity": "A node failed the identity check because of a clone, a changed key or an unreadable id. Run "
    "`covey node verdict` on that node for the fix.",
    "doctor.enrolment": "A node with a `cluster:` section is waiting to enrol or to become a registry server. Check "
    "that every listed server runs with the same list and secret, that its name resolves, and that the firewall allows "
    "UDP and TCP to the join port (node port + 1). An undefined node needs `covey node readmit`, and a host that "
    "takes the place of a dead one `covey node replace`.",
    "doctor.stranded": "A host acts as a node of this cluster, but the registry has no record of its definition. "
    "Usually it was defined after the backup that was restored. Run `covey node offline --wait` and `covey node forget "
    "CLUSTER` on it, and add it again. Such a host is not authenticated, so check that the host is yours.",
    "doctor.former_name": "Settings name a node that was undefined or renamed. The name stands for no node, and a "
    "later node of that name gets those settings. Remove it from them if none is to come.",
    "doctor.second_cluster": "Nodes with the same `cluster.name` and secret are in different clusters, which accept "
    "writes independently. Save what you need from one with `covey registry export`, and empty its nodes' state "
    "directories, except for `plugin-data`, so that they enrol in the other.",
    "doctor.no_cluster": "A running node belongs to no cluster. Define a cluster on it, or add it to one.",
    "doctor.offline": "The daemon is running but the node is offline. Run `covey node online` to join.",
    "doctor.pending": "A node is joining or leaving. If this persists, its boot log shows what it is waiting for.",
    "doctor.no_quorum": "Too few registry servers are reachable to form a quorum. Restart or reconnect them.",
    "doctor.read_only": "The registry is read-only. Writes resume automatically once the reported cause is resolved.",
    "doctor.queues_down": "The plugin covey-queue does not work on the registry's primary, so no job can be added or "
    "handed out. Stored jobs are kept. Run `covey plugin why covey-queue` on that node.",
    "doctor.quota": "The registry has used 80% of its quota or more, or keeps refusing a write that does not fit. At "
    "the quota, writes that add data fail. Delete keys, or raise it with `covey registry quota SIZE` if the servers "
    "have the memory.",
    "doctor.limit": "Something that accumulates has reached 80% of a fixed limit, at which covey refuses to add more. "
    "The hint says how to make room. The code also marks a limit that could not be checked in time.",
    "doctor.slow_disk": "A registry server's disk takes 100 ms or more to make a write durable. Writes that need this "
    "server take as long, and an election several times as long. Give the state directory a faster or less busy disk.",
    "doctor.server": "A registry server is offline, corrupt or far behind. Another failure may cause quorum loss.",
    "doctor.etcd_unreachable": "No etcd endpoint responds, or etcd has lost its quorum. The registry serves only stale "
    "reads until it returns.",
    "doctor.etcd_credentials": "etcd rejects this node's certificate or password, or its own certificate is not "
    "trusted. Replace the files; no restart is needed.",
    "doctor.etcd_no_space": "etcd has reached its quota and refuses writes. Compact and defragment it, then disarm the "
    "alarm.",
    "doctor.etcd_rolled_back": "etcd has lost acknowledged writes, so the registry has stopped. Restore newer data, or "
    "run `covey registry accept-rollback`.",
    "doctor.etcd_data": "The cluster's data is not under the configured etcd prefix, or this node cannot use it. Check "
    "the `registry` section.",
    "doctor.no_spare": "The failure of any one registry server stops all writes. Three servers tolerate one failure.",
    "doctor.unreachable": "A node is unreachable at some or all of its addresses. `covey doctor` probes twice, and "
    "only warns while an existing link works. Firewalls must allow the node port (TCP and UDP) and the next port, "
    "which is the join port (TCP).",
    "doctor.udp": "Liveness probes do not arrive on a network path, usually because a firewall blocks UDP to the node "
    "port. Nodes fall back to TCP, but can no longer tell which network has failed.",
    "doctor.network": "A node cannot reach any peer on one of its networks. Check the interface, cable and switch. "
    "Traffic uses the next preferred network in the meantime.",
    "doctor.mtu": "Interfaces in one subnet have different MTUs, so large packets may be dropped. Set the same MTU on "
    "all interfaces and switches.",
    "doctor.hops": "A subnet is more hops away than recorded. Among networks of equal priority, another address may "
    "be closer.",
    "doctor.path_mtu": "The path MTU between two nodes is below their interface MTU, so large messages may stall. "
    "Raise the MTU along the path, or lower it on the interfaces.",
    "doctor.mtu_black_hole": "A path drops large packets without telling the sender, so connections open and then "
    "stall. The usual cause is a tunnel that drops ICMP. Clamp the TCP MSS there, or lower the nodes' MTU.",
    "doctor.congestion": "Messages wait half a second or more for a link, because more is sent than the line or the "
    "receiver can take. If that lasts, events are dropped. `covey bus status` shows the topics that fill the link.",
    "doctor.packet_loss": "A link has lost at least 0.5% of its packets in the last minute, and at least ten. TCP "
    "repeats them, but becomes slow. The line is faulty or full.",
    "doctor.unresponsive": "A program provides a service, but has stopped answering its broker. It is stopped, or a "
    "handler blocks its event loop. Until it answers, it gets only the requests that no other provider can take.",
    "doctor.protocol": "Two nodes use incompatible protocol versions. Install the same covey version on both.",
    "doctor.version": "Two nodes run different covey versions. This is intended only during a rolling upgrade.",
    "doctor.drift": "A node differs from the others, from its own file or from the cluster's settings, or that could "
    "not be checked. See `covey cluster drift`.",
    "doctor.held": "The registry was restored or recovered, so declared resources, failover services, jobs and new "
    "locks wait. Check `covey cluster resume --plan`, and then run `covey cluster resume`.",
    "doctor.clock": "The clocks of two hosts differ. Delayed jobs, schedules, backups, silences and join tokens depend "
    "on them, and covey can outvote only a clock that is over a minute from most others. Synchronize all hosts with "
    "the same time server.",
    "doctor.loopback": "A node has only loopback addresses, which other hosts cannot reach. Configure a routable one.",
    "doctor.prefix": "Two nodes in the same subnet have different prefix lengths. Correct one of them.",
    "doctor.apart": "A node shares no subnet with any other node. This works if the addresses are routed.",
    "doctor.redefined": "A host was defined again, which removed its previous definition in this cluster.",
    "doctor.address": "A node is not listening at its defined address, so peers cannot reach it there. A node "
    "that has a new address updates its definition by itself once it reaches a majority of the registry servers.",
    "doctor.crash": "A component or controller crashed since the node joined. It restarts automatically. See the log "
    "and `core/` for the cause.",
    "doctor.crash_loop": "A component or controller has crashed three times within an hour, most recently less than "
    "five minutes ago. See the log and `core/` for the cause.",
    "doctor.declaration": "A node has failed to make a resource match its declaration, or the declaration does not fit "
    "the node's class. `covey cluster drift` says whether it will be retried.",
    "doctor.plugin": "A plugin is not running on a node, has blocked its event loop, or has lost a task. Run "
    "`covey plugin why NAME` on that node for details.",
    "doctor.requirement": "An installed library does not meet a requirement of covey or of a plugin. Running processes "
    "keep the code that they have loaded, but may fail at their next start. Install a version that fits.",
    "doctor.condition": "A condition cannot be evaluated, so it would not fire. `covey condition show NAME` says why.",
    "doctor.delivery": "A response fails or lacks a file, so alerts may reach nobody. See `covey response show`.",
    "doctor.gone": "A resource disappeared while its alert was active. See `covey condition clear --help`.",
    "doctor.app_crashing": "An app keeps crashing. `covey resource ls App` shows its last error.",
    "doctor.unreadable": "Resources have been unreadable for some time, so their values are unknown. See "
    "`covey condition show resource-unreadable`.",
    "doctor.rollout": "A change of declared resources has not reached all nodes and cannot go on, or a node runs a "
    "release that ignores rollouts. See `covey cluster rollout status`.",
    "doctor.exposed_key": "A declared file has a private key and no `Mode`, and all users can read it. Declare a "
    "`Mode`. covey does not choose one, because that could lock out the service that reads the key.",
    "doctor.name_taken": "A plugin has the name of a built-in class or controller, such as `File`, `App` or `file`, "
    "and keeps it. Rename it in the plugin to use the built-in one.",
    "doctor.orphaned": "Stored resources belong to a plugin that is not installed on their node. Reinstall it, or "
    "run `covey plugin purge NAME`.",
    "doctor.actor": "A controller has classes with `scope: cluster`, and no node acts for them, or the acting node "
    "has a warning. `covey plugin why NAME` says more.",
    "doctor.class_versions": "Nodes have different versions of a resource class, so attributes and units may differ. "
    "This is expected while a plugin is being upgraded.",
}
