//! The codes of the findings about the cluster and this host. Those about containers are in [`libnetwork::fault::codes`].
//!
//! `docs/reference/findings.md` is generated from both lists.

use libnetwork::fault::codes::{RESTART_AGENT, RETRIED};
use libnetwork::fault::remedy::{ANY, HERE, THEN, run, tell};

use super::steps::{
    ADVERTISE, ASK_OTHER, AWAIT_SHIM, CALL_SERVER, CALL_THIS, CHOOSE_ENCRYPTION, CORRECT_LAYOUT,
    DELETE, DELETE_UNUSED, GIVE_PATH, GIVEN, INVITE, KILL_SHIM, LEAVE_OWN, OPEN, OPEN_OWN, PASTE,
    PRUNE, RAISE, READ_SHIM_LOG, RESTART_DOCKER, SHOW_LOAD, SHOW_RULES, START, USE_RELAYS,
};

libnetwork::codes! {
    pub
    // Members.
    node_left(request: Command) in "left": "{me} has left the cluster", run("{request}");
    host_removed() in "left": "{me} was removed from the cluster for good",
        run("networkdb leave --force").when("to join as a new host"),
        INVITE.when(THEN).on("a host of the cluster"),
        PASTE.on(HERE);
    host_removed_until_join() in "left": "{me} was removed from the cluster, and stays out until it joins again",
        INVITE.when("if it should return").on("a host of the cluster"),
        PASTE.on(HERE);
    messages_refused(host: Phrase, reason: Phrase, has_members: Flag) in "refused": "messages of {host} are refused: {reason}",
        LEAVE_OWN.when("if that host has created a cluster of its own by mistake").on("{host}").only("has_members"),
        INVITE.when("if that host should be in this cluster").on(HERE).only("has_members"),
        PASTE.only("has_members"),
        LEAVE_OWN.when("if {me} has created a cluster of its own by mistake").unless("has_members"),
        INVITE.when("if {me} should join that host's cluster").on("{host}").unless("has_members"),
        PASTE.on(HERE).unless("has_members"),
        tell("undo that change").when("if the key file, cluster name or version of one host was changed by hand").on("the changed host").run("networkdb down && networkdb up");
    own_key_outdated(host: Phrase) in "refused":
        "{me} is cut off, because its cluster has rotated the gossip key without it: {host} has the new one",
        INVITE.when("").on("{host}"),
        PASTE.on(HERE),
        tell("restore the key file from a backup").when("only if no rotation has happened").on("{host}").run("networkdb down && networkdb up");
    member_key_outdated(host: Phrase, is_stranger: Flag) in "refused":
        "messages of {host} are refused: it has missed a rotation of the gossip key, and still accepts earlier tokens",
        INVITE.when("unless that host is lost or stolen").unless("is_stranger"),
        PASTE.unless("is_stranger"),
        tell("do not invite it: no member has that address, so it may be a host that was locked out. If the machine is yours, follow the advice that it gives there").only("is_stranger");
    member_key_changed(host: Phrase) in "refused":
        "messages of {host} are refused: it had the gossip key that most hosts use, and now has another one",
        tell("restore the key file from a backup or from another host").when("unless the key was rotated there").on("{host}").run("networkdb down && networkdb up"),
        INVITE.when("if the key was rotated there").on("{host}"),
        PASTE.on("each other host");
    not_joined(members: Phrase, request: Command) in "alone" after 10:
        "{me} is alone: no host answers at {members}",
        tell("open that port for TCP and UDP in its firewall and its security group").when("if NetworkDB runs there"),
        run("networkdb status").when("to get the commands for its firewall").on("that host"),
        run("{request}").when("to see why each attempt has failed");
    members_behind_nat(own: Text) in "alone" after 10:
        "{me} is alone: it reaches no other host, and those behind a NAT have not contacted it",
        run("networkdb up --peer {own}").when("if they can reach {me}").on("one of them");
    only_new_members() in "alone" after 30:
        "{me} may lack the networks and settings of its cluster, because it reaches only hosts that have not joined it either",
        tell("start the other peers"),
        INVITE.when("if the cluster runs elsewhere").on("one of its hosts"),
        PASTE.on(HERE),
        CHOOSE_ENCRYPTION;
    join_refused(reason: Phrase) in "alone": "{me} cannot join: {reason}",
        run("networkdb leave").on("one of those hosts that is not needed");
    no_member_reached(count: Number, since: Words, own: Word, is_translated: Flag, lacks_relay: Flag) in "alone" after 10:
        "{me} reaches none of the {count} other hosts{since}",
        tell("start them").when("if they are off"),
        USE_RELAYS,
        GIVE_PATH,
        ADVERTISE,
        CALL_THIS.on("each of them"),
        CALL_SERVER,
        PRUNE.on(""),
        run("ip -br addr; ip route").when("to check the network of {me}");
    member_silent(host: Id) in "silent":
        "{host} is up but does not answer requests, so no network and no service can be created, and hosts get no more addresses",
        RESTART_AGENT.on("{host}"),
        run("networkdb status --all").when("if this lasts, to find the cause");
    own_not_ready() in "silent":
        "{me} cannot compare its tables with those of the other hosts, so no host can create a network or a service, or get more addresses",
        run("networkdb status --all").when("to find a host or a port that {me} does not reach"),
        run("networkdb down").when("to let the other hosts go on without this one");
    report_unanswered(host: Id, reason: Phrase) in "silent":
        "{host} does not answer, so its containers and findings are not known: {reason}", run("networkdb status").on("{host}");
    report_of_down_host(host: Id, reason: Phrase, since: Words) in "down":
        "{host} is down, so its containers and findings are not known: {reason}{since}",
        START,
        INVITE,
        PASTE;
    node_id_shared(id: Id, addresses: Phrase) in "node-id" after 8: "{id} is the id of several hosts, at {addresses}",
        tell("stop the containers, and change \"node-id\" if agent.json has it").on("one of them").run("networkdb down && rm /var/lib/networkdb/key /var/lib/networkdb/node.json && networkdb up");
    own_clock(seconds: Number, direction: Phrase) in "clock":
        "the clock of {me} is {seconds} s {direction} those of the other hosts", run("timedatectl set-ntp true");
    member_clock(host: Id, seconds: Number, direction: Phrase) in "clock" explained by drained_host_down | member_key_outdated | member_key_changed:
        "the clock of {host} is {seconds} s {direction} that of {me}", run("timedatectl set-ntp true").on("both hosts");
    gossip_port_blocked(host: Id, address: Ip, open: Text, ports: Words, action: Words, command: Command) in "port" after 5 unless starved:
        "{host} at {address} answers over {open} but not over {ports}",
        OPEN_OWN,
        OPEN,
        ASK_OTHER,
        SHOW_RULES;
    member_unreachable(host: Id, address: Ip, port: Number) in "port" after 5 unless starved explained by member_address_unreachable:
        "{host} at {address} is up, but {me} gets no answer from it over UDP or TCP port {port}",
        tell("correct it").when("if a route or a firewall between the two hosts is wrong"),
        run("ping -c 3 {address}").when("to test them");
    agent_stopped(host: Id, address: Ip, since: Words) in "down" after 10:
        "{host} at {address} is down: its host refuses connections to NetworkDB{since}",
        START,
        run("networkdb status").when("if it runs, to check its firewall").on("{host}"),
        INVITE,
        PASTE;
    agent_hangs(host: Id, address: Ip, since: Words) in "down" after 10:
        "{host} at {address} is down: its agent hangs{since}", RESTART_AGENT.on("{host}");
    host_down(host: Id, address: Ip, since: Words, own: Word, is_translated: Flag, lacks_relay: Flag) in "down" after 10
        explained by member_address_unreachable:
        "{host} at {address} is down: its host does not answer{since}",
        tell("start it").when("if it is off"),
        run("networkdb status").when("if it runs, to check its firewall").on("{host}"),
        USE_RELAYS,
        GIVE_PATH,
        INVITE,
        PASTE,
        ADVERTISE,
        CALL_THIS,
        CALL_SERVER,
        run("networkdb node rm {address}").when("only if it will not return").on(ANY),
        run("ip -br address; ping -c 3 {address}").when("to check the network");
    host_displaced(host: Id, address: Ip, since: Words, own: Word, is_translated: Flag, lacks_relay: Flag) in "down" after 10:
        "{host} is down: another host answers at its address, {address}{since}",
        USE_RELAYS,
        GIVE_PATH,
        LEAVE_OWN.on("{host}"),
        INVITE.when("after that, or if NetworkDB was reinstalled there"),
        PASTE,
        ADVERTISE,
        CALL_THIS,
        CALL_SERVER,
        run("networkdb node rm {host}").when("only if it will not return").on(ANY);
    host_outside_tunnel(host: Phrase, endpoint: Word) in "port" after 10 unless starved:
        "{host} answers over TCP, but WireGuard gets no answer from {endpoint}",
        tell("open it").when("if that UDP port is closed there, or on the way from {me}"),
        run("networkdb status").when("for its own findings").on("{host}");
    caller_without_tunnel(address: Ip, port: Number) in "port":
        "a host at {address} reaches this one over TCP and wants to join, but WireGuard gets no answer from it",
        tell("open it").when("if UDP port {port} of {me} is closed for it"),
        run("networkdb status").when("for its own findings").on("the host at {address}");
    path_needs_relay(address: Ip) in "tunnel" after 10:
        "{me} has no direct path to the one at {address}, and cannot use a relay: one of the two has --relay=false, or runs in a user namespace in which the kernel refuses the rules for relays",
        tell("give it a direct path, or a privileged container").when("if one of them has the note about its user namespace"),
        run("networkdb up --relay").when("otherwise").on("the one with --relay=false");
    path_missing(address: Ip, port: Number) in "tunnel" after 10:
        "{me} has no path to the one at {address}, neither direct nor through a relay",
        tell("open it").when("if UDP port {port} is closed on the hosts that both can reach"),
        run("networkdb up --relay").when("if it has --relay=false").on("that host"),
        run("networkdb node ls").when("to see the paths");
    host_returning(host: Id, address: Ip) in "down" after 10: "{host} at {address} answers, but is not in the cluster",
        run("networkdb status").when("if this lasts").on("{host}");
    host_missing(host: Id, id: Word, since: Words) in "down" after 10: "{host} is down, and its address is not known{since}",
        tell("start it").when("if it is off"),
        INVITE,
        PASTE,
        run("networkdb node rm {id}").when("only if it will not return").on(ANY);
    hosts_down(count: Number, hosts: Phrase, since: Words, own: Word, is_translated: Flag, lacks_relay: Flag) in "down" after 10:
        "{count} hosts are down and do not answer: {hosts}{since}",
        tell("start them").when("if they are off"),
        USE_RELAYS,
        GIVE_PATH,
        ADVERTISE,
        CALL_THIS.on("each of them"),
        CALL_SERVER,
        PRUNE;
    containers_without_agent(host: Id) in "down" after 15 explained by drained_host_down:
        "{host} is down: its containers run, but no agent", START;
    own_flapping(count: Number) in "flapping" explained by host_drained:
        "{me} was declared down {count} times within five minutes and came back",
        SHOW_LOAD;
    member_flapping(host: Id, count: Number) in "flapping" explained by host_drained | drained_host_down | member_key_outdated | member_key_changed:
        "{host} was declared down {count} times within five minutes and came back",
        SHOW_LOAD.on("{host}");

    // The address of this host.
    address_lost(address: Ip, interface: Id) in "alone" after 4:
        "{me} no longer has its address {address} on {interface}", tell("restore it; the agent then continues");
    address_lost_with_other(address: Ip, interface: Id, other: Phrase, other_address: Ip) in "alone" after 4:
        "{me} no longer has its address {address} on {interface}",
        tell("restore it"),
        run("networkdb up --advertise-addr {other_address}").when("if the other hosts may reach this one at {other} instead");
    address_changed(address: Ip, new: Phrase) in "alone":
        "the address of {me} has changed from {address} to {new}, and an agent without --state-dir keeps the old one",
        tell("start the agent again");
    address_replaced(wanted: Text, address: Ip) in "address":
        "{me} no longer has {wanted}, the address of its settings, and uses {address}",
        run("networkdb up --advertise-addr {address}");
    address_not_reached(seen: Ip, address: Ip) in "alone" after 4:
        "the others see {me} at {seen}, and do not reach it at its advertised address {address}",
        run("networkdb up --advertise-addr {seen}");
    behind_nat(seen: Ip, address: Ip, ports: Phrase) in "alone" after 4:
        "{me} is behind a NAT: the others see it at {seen}, and do not reach it at {address}. Without forwarded ports, it can join only if it has no fixed address",
        tell("forward {ports} of {seen} to {me}, unless the NAT is 1:1").run("networkdb up --advertise-addr {seen}");
    nat_closed(address: Ip, ports: Phrase) in "alone" after 4:
        "{me} is behind a NAT, and the others do not reach it at {address}",
        tell("forward {ports} of {address} to {me}").when("if the NAT does not");
    nat_closed_for_tunnels(seen: Ip, ports: Phrase) in "port" after 4 unless starved:
        "{me} is behind a NAT at {seen}, and none of its tunnels works",
        tell("forward {ports} of {seen} to {me}").when("if the NAT does not");

    // The database.
    node_late(score: Number) in "late" after 15:
        "{me} runs late (score {score} of 8): its timers are delayed",
        tell("lower the load, or raise the limit of its cgroup").when("if the agent lacks CPU time"),
        run("top -b -n 1 | head -n 15").when("to see the load");
    state_not_stored(error: Text, dir: Word, is_full: Flag) in "disk": "the state of {me} is not stored: {error}",
        tell("free disk space, or delete files if no inodes are left").only("is_full"),
        run("df -h {dir}; df -i {dir}").when("to see which of the two has run out").only("is_full"),
        tell("let the agent write there again").unless("is_full"),
        run("findmnt -T {dir}; ls -la {dir}; dmesg | tail").when("to see the mount, the owners and errors of the disk").unless("is_full");
    settings_invalid(error: Text, file: Word) in "disk" after 2:
        "the agent of {me} would not start again, because its settings are invalid: {error}",
        tell("correct the file").run("networkdb config check --config {file}");
    key_file_differs(reason: Text) in "disk" after 5 explained by settings_invalid:
        "the next start of the agent would not load the gossip keys that it uses: {reason}",
        tell("restore the file, or copy it from another host"),
        tell("if you have changed the keys on purpose, send SIGHUP to the agent");
    address_file_missing(file: Word) in "disk" after 5:
        "{file} was removed, so {me} may select another address at its next start",
        tell("restore the file"),
        RESTART_AGENT.when("to select the address now");
    secret_in_settings(key: Word, file: Word) in "disk" after 2:
        "the setting {key} contains a token or an invitation, which releases up to 0.1.4 have shown to every account of {me}",
        tell("remove it from {file}"),
        run("networkdb key rotate").when("to revoke all tokens and invitations").on(ANY);
    tables_lost(dir: Text) in "disk" after 5:
        "{me} has lost its stored networks, services and settings, because files in {dir} were missing or empty, and no other host has confirmed them",
        tell("start another host or restore a backup"),
        CHOOSE_ENCRYPTION;
    node_key_lost(file: Text) in "disk":
        "{file} was missing, so {me} has a new identity: it has kept the networks and services, but lost its own entries and the containers of run, attach and CNI",
        tell("connect those containers again"),
        RESTART_AGENT.when("to clear this finding");
    socket_missing(file: Word) in "disk" after 10:
        "{file} was removed, so Podman and CNI start no containers, and commands do not reach the agent",
        run("systemctl restart networkdb"),
        tell("stop the agent, and start it again").when("without systemd");
    podman_plugin_missing() in "disk" after 10:
        "Podman starts no containers in networks of the cluster, because its plugin networkdb was removed", run("networkdb up");
    memory_nearly_full(used: Number, limit: Number, largest: Phrase, has_deletes: Flag) in "memory":
        "the tables use {used} MiB of {limit} MiB (--memory-max), and at the limit writes of users are refused; the largest: {largest}",
        tell("delete entries").unless("has_deletes"),
        tell("start or remove the hosts that are down, and upgrade all, because deleted entries take memory until every host has confirmed them").only("has_deletes"),
        run("networkdb config set memory-max SIZE").when("if all are needed, to raise the limit").on("each host");
    copies_missing(network: Id, copies: Number, wanted: Number, has_down: Flag) in "disk" after 1:
        "network {network}: only {copies} of {wanted} copies of its lasting entries are on hosts that are up",
        tell("start the hosts that are down; after ten minutes, other hosts with room take their copies").only("has_down"),
        run("networkdb node prune").when("only if they will not return").only("has_down"),
        run("networkdb config set memory-max SIZE").when("if this lasts, to make room for a copy").on("another host").unless("has_down");
    writes_refused(limit: Phrase, request: Command) in "limit":
        "writes are refused, because a limit is reached: {limit}",
        tell("delete entries of the network that grows"),
        run("{request}").when("to find it");
    first_sync_slow(network: Id, seconds: Number, records: Number) in "sync":
        "network {network}: the first sync is not done after {seconds}s and {records} records",
        run("networkdb status --all").when("if the number does not grow, to find the cause");
    peer_differs(network: Id, seconds: Number, request: Command) in "differs":
        "network {network}: another host has held different data for {seconds}s", run("{request}").when("to see the entries that differ");
    record_invalid(network: Id, table: Text, key: Id, request: Command) in "record":
        "network {network}: {table}: the value of key {key} is not a valid record", DELETE;
    owner_absent(network: Id, count: Number, owner: Id, reason: Phrase, example: Phrase, request: Command) in "owner" after 15:
        "network {network}: {count} entries belong to {owner}, which {reason}; one is {example}", DELETE;

    // Definitions and addresses.
    entries_set_aside(names: Phrase) in "definition":
        "{me} has set aside what was removed or replaced on other hosts: {names}",
        run("networkdb aside ls").when("to see all of it"),
        run("networkdb aside restore NAME").when("if it is still needed"),
        run("networkdb aside discard --all").when("if it is not");
    network_name_shared(name: Text, first: Text, id: Word, request: Command) in "definition":
        "two networks are named {name}: the name refers to {first}, and the other one needs its id {id}", DELETE_UNUSED;
    network_vni_shared(network: Text, vni: Text, other: Text, request: Command) in "definition":
        "network {network} has the VNI {vni} of network {other}: create no more containers in it", DELETE_UNUSED;
    network_conflict(network: Text, conflict: Phrase, request: Command) in "definition":
        "network {network}: {conflict}", DELETE_UNUSED;
    network_hides_routes(network: Word, subnet: Net, routes: Phrase, target: Word) in "definition":
        "network {network} has the subnet {subnet}, so its containers do not reach those addresses by the route {routes}",
        tell("remove the route").when("if the hosts do not need to reach those addresses"),
        tell("remove the containers of the network").when("to give the network another subnet instead").on(ANY).run("networkdb export -o yaml >networks.yaml && networkdb network rm {target}"),
        tell("delete or change that subnet and its addresses in the file").when(THEN).on(ANY).run("networkdb apply networks.yaml");
    service_without_network(service: Service, network: Text, request: Command) in "definition" after 5:
        "service {service} is defined in network {network}, which was removed", DELETE;
    service_names_equal(one: Service, other: Service, network: Word) in "definition" after 5:
        "the services {one} and {other} of network {network} have the same name in DNS, which ignores case",
        tell("move the containers of one to the other").on(ANY).run("networkdb service rm --network {network} {other}");
    hosts_outdated(hosts: Phrase) in "definition" after 5:
        "these hosts run a version that is too old for this cluster, so they can ignore settings of networks and services: {hosts}",
        tell("upgrade networkdb on those hosts");
    isolation_ignored(network: Word) in "definition" after 1:
        "network {network} is not isolated, because an older version has ignored that option",
        run("networkdb network update {network} --isolated=watch").when("to start isolating it").on(ANY);
    service_in_several_projects(service: Service, network: Text, projects: Text) in "service" after 5:
        "service {service} of the isolated network {network} has containers of several projects: {projects}",
        tell("give each project its own value of the label networkdb.service");
    services_lost_with_host(network: Text, hosts: Phrase, services: Phrase) in "note":
        "these services of network {network} lost their last container when {hosts} went down: {services}",
        tell("bring the host back"),
        tell("run their containers on another host").when("if they keep no data on that host"),
        tell("remove the host from the cluster, and then restore a backup on another host").when("if they do, and the host is lost");
    secret_in_name(network: Word) in "definition":
        "the name of the network with the id {network} contains a token, which every account of every host can read",
        run("networkdb key rotate").when("to revoke all tokens").on(ANY),
        run("networkdb network rm {network}").when(THEN).on(ANY);
    rotation_unfinished() in "definition" after 15:
        "a rotation of the gossip key is not finished, so earlier tokens are still valid", run("networkdb key rotate").on(ANY);
    addresses_held(network: Text, count: Number, hosts: Number) in "address" after 10:
        "network {network}: {hosts} hosts that are down hold {count} addresses, which is half of them or more",
        tell("start them"),
        PRUNE;
    address_taken_over(endpoint: Id, network: Text, host: Id, addresses: Phrase, request: Command) in "address":
        "endpoint {endpoint} in network {network} was disconnected: {host} also assigned its address {addresses} during a partition",
        tell("follow the steps of the finding about its container"),
        run("{request}").when("if a program has reserved the address through the API");
    address_reserved(endpoint: Id, network: Text, claim: Phrase) in "address" after 10:
        "endpoint {endpoint} in network {network} has {claim}",
        tell("create its container again");
    address_shared(network: Id, winner: Phrase, losers: Phrase, request: Command) in "address" after 5:
        "network {network}: several endpoints have the same address: {winner} gets its packets, {losers} does not",
        tell("remove one of the containers, or create it again with another address"),
        DELETE.when("if the second one has no container");
    records_overlap(network: Id, table: Text, overlap: Phrase, request: Command) in "address" after 5:
        "network {network}: {table}: {overlap}",
        tell("remove one of the containers, or create it again with another address"),
        DELETE.when("if a record has no container, to delete it");

    // The data path.
    data_path_stopped() in "kernel": "the data path of {me} has stopped", RESTART_AGENT;
    data_path_hangs(pid: Number) in "kernel" after 4:
        "the data path of {me} does not answer, so changes of containers and services are not applied",
        tell("wait, because the agent kills a program that hangs"),
        run("ps -o pid,stat,wchan,args --ppid {pid}").when("to see which one it waits for");
    layout_refused(network: Id, reason: Phrase, pid: Number) in "layout":
        "network {network}: its layout is refused on {me}: {reason}", CORRECT_LAYOUT;
    layout_overridden(network: Id, pid: Number) in "layout":
        "network {network}: the config file of {me} has another layout than the cluster, whose layout takes precedence",
        tell("remove its layout from the config file").run("kill -HUP {pid}");
    change_refused(network: Id, error: Text) in "kernel" after 3: "network {network}: the kernel refuses a change: {error}",
        tell("remove the cause").run("networkdb datapath repair");
    changed_externally(network: Id) in "kernel": "network {network}: another program keeps changing the kernel state",
        tell("stop that program, or have it ignore networkdb's interfaces"),
        run("ps -ef | grep -e networkdb -e NetworkManager -e networkd").when("to find it");
    not_repairable(network: Id, endpoint: Id, cause: Phrase, command: Command) in "kernel": "network {network}: {cause}", run("{command}");
    rows_differ(network: Id, count: Number, first: Phrase) in "kernel":
        "network {network}: the kernel's forwarding entries differ from the cluster's state, and need {count} changes: {first}", run("networkdb datapath repair");
    services_differ(network: Id, count: Number, first: Text) in "kernel":
        "network {network}: the kernel's load balancer differs from the cluster's state, and needs {count} changes: {first}", run("ssd --repair");
    namespace_left_over(network: Id, options: Command) in "leftover" after 10:
        "network {network} has a namespace on {me} and no data path", run("networkdb datapath cleanup {options}");
    endpoint_rejected(network: Id, endpoint: Id, host: Id, reason: Phrase, request: Command) in "endpoint" after 5:
        "network {network}: endpoint {endpoint} of {host} is not reachable: {reason}", DELETE;
    neighbours_unreadable(error: Phrase) in "kernel" after 5: "{me} cannot {error}", RETRIED;
    neighbours_full(version: Number, limit: Number, setting: Command) in "kernel":
        "the kernel's table of IPv{version} neighbours overflows at {limit} entries, so containers lose packets", RAISE;
    connections_unreadable(error: Text) in "kernel" after 5: "{me} cannot count its tracked connections: {error}", RETRIED;
    connections_full(namespace: Phrase, limit: Number, setting: Command) in "kernel":
        "the kernel's table of tracked connections is full for {namespace}, at {limit} entries, so new connections time out", RAISE;

    // Tunnels.
    tunnel_blocked(network: Id, host: Phrase, ports: Words, action: Words, command: Command) in "tunnel" after 4 unless starved:
        "network {network}: the containers of {host} cannot be reached: no probe to {ports} is answered",
        OPEN_OWN,
        OPEN,
        ASK_OTHER,
        SHOW_RULES;
    tunnel_lossy(network: Id, host: Phrase, percent: Number) in "tunnel" after 4 unless starved
        explained by member_key_outdated | member_key_changed:
        "network {network}: the tunnel to {host} loses many packets, {percent} % of the last probes, so services prefer other containers",
        run("ip -s link; nstat -asz 'Udp*Errors'").when("to see the packets that {me} drops"),
        tell("look for a faulty or overloaded link between the two").when("if neither host drops them");
    tunnel_port_differs(host: Phrase, port: Number, usual: Number) in "tunnel":
        "host {host} has the VXLAN port {port} and the cluster {usual}, so their containers do not reach each other",
        run("networkdb up --data-path-port {usual}").on("that host");
    tunnel_source_unknown(host: Phrase, packets: Number, sources: Phrase, first: Ip) in "tunnel":
        "the tunnel to {host} is broken, and {me} has dropped {packets} VXLAN packets because no host of the cluster has their source: {sources}",
        tell("exempt the packets of {host} from the NAT").when("if a NAT gives them that source"),
        run("networkdb up --advertise-addr {first}").when("to use that source instead").on("{host}");
    checksums_wrong(address: Ip) in "tunnel":
        "{me} keeps receiving UDP packets with wrong checksums; if ping between containers works and TCP does not, the network card of a sender breaks them",
        run("ethtool -K $(ip route get {address} | grep -oP 'dev \\K\\S+') tx off").when("now and at each boot").on("the other hosts");
    cannot_encrypt(error: Text, action: Words, command: Command, has_failed: Flag, lacks_tun: Flag) in "tunnel" after 2:
        "{me} cannot encrypt, so it refuses the containers of encrypted networks and sends none of their packets: {error}",
        GIVEN.unless("has_failed"),
        tell("give it that device instead").when("if {me} is a container").only("lacks_tun"),
        RETRIED.only("has_failed"),
        run("ls -l /dev/net/tun; journalctl -n 20 -u networkdb-wg").when("on a kernel without WireGuard, to see the cause").only("has_failed");
    containers_unreachable(network: Id, host: Phrase) in "tunnel" after 10 unless starved:
        "network {network}: the containers of {host} answer no probe",
        tell("fix the findings about the path to that host"),
        run("networkdb status").when("if there are none").on("{host}");
    wireguard_key_missing(network: Id, host: Phrase) in "tunnel" after 5:
        "network {network}: the containers of {host} cannot be reached: {me} has no valid WireGuard key for that host",
        run("networkdb status").on("{host}");
    wireguard_blocked(network: Id, host: Phrase, observed: Phrase, ports: Phrase, action: Words, command: Command) in "tunnel" after 5 unless starved:
        "network {network}: the containers of {host} cannot be reached: {observed}",
        OPEN_OWN,
        OPEN,
        ASK_OTHER,
        SHOW_RULES;
    mtu_differs(network: Id, mtu: Number, other: Number, host: Phrase, action: Words, command: Command) in "mtu" after 2
        explained by drained_host_down:
        "network {network}: the MTU is {mtu} on {me} and {other} on {host}", GIVEN;
    large_packets_lost(network: Id, mtu: Number, host: Phrase, passes: Number, action: Words, command: Command) in "mtu" after 2 unless starved
        explained by drained_host_down:
        "network {network}: packets of {mtu} bytes, its MTU, do not reach the containers of {host}; {passes} bytes do", GIVEN;
    mtu_too_large(network: Text, mtu: Number, host: Phrase, allowed: Number, action: Words, command: Command) in "mtu":
        "network {network} has the MTU {mtu}, but host {host} allows only {allowed}", GIVEN.on(ANY);
    mtu_too_small_on_host(network: Text, allowed: Number, host: Phrase, action: Words, command: Command) in "mtu":
        "network {network} has a larger MTU than the {allowed} that host {host} allows", GIVEN.on(ANY);

    // The firewall.
    firewall_closes_port(firewall: Phrase, ports: Phrase, action: Words, command: Command) in "port":
        "the firewall of {me} ({firewall}) closes {ports}, which the hosts of the cluster need", GIVEN;
    firewall_does_not_forward(firewall: Phrase, links: Phrase, action: Words, command: Command) in "kernel":
        "the firewall of {me} ({firewall}) does not forward the packets of {links} between containers and the outside", GIVEN;
    firewall_closes_services(firewall: Phrase, clients: Phrase, range: Net, action: Words, command: Command) in "service":
        "the firewall of {me} ({firewall}) closes the ports of services to {clients}: it drops {range}, to which {me} translates them",
        GIVEN;
    address_refuses(address: Ip, reason: Phrase) in "note":
        "{me} also looks for the others at {address}, where an agent refuses it: {reason}",
        tell("nothing is needed if that is an old address, because no host is missing"),
        INVITE.when("if that host should be in this cluster"),
        PASTE.on("that host");
    host_drained(host: Id, name: Word) in "note":
        "{host} is drained, so its containers get no new connections of their services",
        run("networkdb node resume {name}").when("after the maintenance").on(ANY);
    drained_host_down(host: Id, name: Word) in "note":
        "{host} is drained and down",
        tell("start it after the maintenance"),
        run("networkdb node resume {name}").when(THEN).on(ANY);
    host_hidden() in "note":
        "direct connections between {me} and another one fail, so its gossip takes WireGuard as a detour. Unencrypted networks may not work here",
        tell("look for a firewall or a VPN between the hosts").when("if you need unencrypted networks");
    headers_not_rewritten() in "note":
        "{me} runs in a user namespace, where the kernel refuses rules that rewrite headers. Relays do not work here. Containers and ordinary users cannot send to the VXLAN port. Programs that set their own TTL cannot reach exposed networks",
        tell("if you need one of these, use a privileged container or a virtual machine");
    docker_rules_missing() in "note":
        "no rule of {me} translates the addresses of Docker's containers, so they may not reach the outside",
        run("systemctl restart docker").when("if the firewall was reloaded, and you can afford to stop the containers");
    rules_not_written(error: Phrase) in "kernel" after 2: "{me} cannot {error}", RETRIED;
    nft_missing(error: Phrase, installer: Word) in "kernel" after 2:
        "{me} cannot {error}", run("{installer} install -y nftables");

    // The paths between containers and the outside. The argument `outcome` says what fails, and for which container.
    way_closed(outcome: Phrase, link: Word, engine: Word, container: Word) in "kernel" after 10:
        "{outcome}: its test packet does not arrive through {link}, and the cause is not known",
        run("ip -d link show {link}; tc filter show dev {link} ingress; nft list ruleset bridge; nft list ruleset netdev").when("to see the interface and its filters"),
        run("sysctl -a 2>/dev/null | grep -F -e .all. -e .{link}.").when("to see its settings"),
        run("{engine} restart {container}").when("if the container has changed its addresses or its interface").only("engine");
    way_disconnected(outcome: Phrase, port: Word, engine: Word, container: Word) in "kernel" after 10:
        "{outcome}: it has no default route through a bridge of {me}",
        run("{engine} restart {container}").only("engine"),
        tell("restart {engine} itself").when("if that fails because its bridge was removed").only("engine"),
        tell("connect the container again").unless("engine"),
        tell("keep other programs from changing {port}").when("if it happens again").only("port");
    way_link_down(outcome: Phrase, link: Word) in "kernel" after 10:
        "{outcome}: the interface {link} is down", run("ip link set {link} up");
    way_without_address(outcome: Phrase, link: Word, gateway: Net) in "kernel" after 10:
        "{outcome}: the interface {link} lacks the address {gateway}", run("ip address add {gateway} dev {link}");
    way_not_forwarded(outcome: Phrase, setting: Word) in "kernel" after 10:
        "{outcome}: forwarding was turned off with {setting}",
        run("sysctl -w {setting}=1"),
        run("grep -rs forward /etc/sysctl.conf /etc/sysctl.d /usr/lib/sysctl.d").when("to find the file that will turn it off again");
    way_without_route(outcome: Phrase, to: Ip, from: Ip, link: Word, reason: Phrase, version: Number) in "kernel" after 10:
        "{outcome}: {me} has no usable route for packets from {from} to {to} that arrive at {link}: {reason}",
        run("ip -{version} rule; ip -{version} route show table all").when("to find the rule or the route that catches them"),
        run("sysctl -a 2>/dev/null | grep -F -e .all. -e .{link}.").when("if there is none, to see settings such as rp_filter");
    way_filtered(outcome: Phrase, rule: Words, chain: Word, link: Word, listing: Command, is_of_docker: Flag) in "kernel" after 10
        explained by firewall_does_not_forward | firewall_closes_services:
        "{outcome}: {rule} of the chain {chain} drops all such packets of {link}",
        run("{listing}").when("to see the chain"),
        RESTART_DOCKER.only("is_of_docker"),
        tell("add an earlier rule that accepts these packets, or make the network internal if its containers should stay inside").unless("is_of_docker");
    way_not_translated(outcome: Phrase, what: Words) in "kernel" after 10:
        "{outcome}: Docker's rule that translates {what} is missing, or an outdated one precedes it", RESTART_DOCKER;
    ways_untested(error: Text) in "note":
        "{me} cannot test its containers' outside access and published ports: {error}", RETRIED;

    // Load balancing.
    balancer_unavailable(reason: Phrase, installer: Word) in "balancer": "services are not balanced on {me}: {reason}",
        run("{installer} install -y nftables && networkdb down && networkdb up");
    balancer_without_address(network: Id, reason: Phrase) in "balancer" after 5:
        "network {network}: services are not balanced: {reason}",
        tell("remove a container or a service of the network, which frees an address");
    balancer_layout_refused(network: Id, reason: Phrase, pid: Number) in "balancer" after 5:
        "network {network}: services are not balanced: {reason}", CORRECT_LAYOUT;
    service_refused(network: Id, error: Text) in "service" after 3:
        "network {network}: the kernel refuses a service: {error}", tell("remove the cause").run("ssd --repair");
    service_incomplete(network: Id, service: Service, reason: Text, target: Word) in "service" after 5:
        "network {network}: service {service} is not complete: {reason}",
        tell("correct or delete its records"),
        run("ssd {target}").when("to see them");
    host_port_taken(service: Service, network: Word, reason: Phrase, port: Word, target: Word) in "service" after 1:
        "service {service} of network {network} lacks a port on {me}: {reason}",
        tell("free the port"),
        run("networkdb service update --network {network} --publish-rm {port} {target}").when("to close it on all hosts instead").on(ANY);
    service_record_rejected(network: Id, record: Id, host: Id, reason: Text, request: Command) in "endpoint" after 5:
        "network {network}: record {record} of {host} is in no service: {reason}", DELETE;
    new_networks_plain() in "note":
        "new networks are not encrypted, because they were not before the upgrade",
        run("networkdb up --encrypted").when("to encrypt them, if UDP port 4788 is open between all hosts").on(ANY),
        run("networkdb up --encrypted=false").when("if the hosts share a trusted network or a VPN, to end this note").on(ANY);
    isolation_misspelled(network: Word) in "note":
        "network {network} is not isolated, because its option isolate has no effect",
        run("networkdb network update {network} --isolated=watch").when("if you meant isolated").on(ANY);
    allow_matches_nothing(server: Text, network: Text, entry: Text) in "note":
        "{server} admits {entry}, which no container in network {network} currently matches",
        tell("correct its label networkdb.allow").when("if that is a typing error");
    address_untested(address: Ip) in "note":
        "no other host has reached this one at {address} yet, so its address may still change", tell("wait a few seconds");
    tunnels_unchecked(count: Number) in "note":
        "{count} tunnels to other hosts have not been tested yet",
        tell("give the agent CAP_NET_RAW").when("if this lasts"),
        run("networkdb check FROM TO").when("to test a path now").on(ANY);
    tunnels_take_turns(seconds: Number) in "note":
        "in a cluster of this size, tunnels without traffic take turns being tested, and some were last tested {seconds} s ago",
        run("networkdb check FROM TO").when("to test a path now").on(ANY);
    fast_path_limited(reason: Phrase) in "note":
        "the fast path is limited, because {reason}", tell("nothing is needed, because that traffic takes the ordinary path");

    // The shim.
    shim_absent(reason: Phrase, stuck: Phrase, log: Command, kill: Command) in "kernel":
        "the shim does not run, so containers of {me} resolve no names, and Docker cannot start any: {reason}",
        AWAIT_SHIM,
        READ_SHIM_LOG,
        KILL_SHIM;
    shim_hangs(reason: Phrase, stuck: Phrase, log: Command, kill: Command) in "kernel":
        "the shim does not answer, so containers of {me} resolve no names, and Docker cannot start any: {reason}",
        AWAIT_SHIM,
        READ_SHIM_LOG,
        KILL_SHIM;
    shim_slow(stuck: Phrase, log: Command, kill: Command) in "kernel": "the shim is slow, so containers of {me} wait for names",
        AWAIT_SHIM,
        READ_SHIM_LOG,
        KILL_SHIM;
    shim_unreachable(reason: Phrase) in "kernel" after 5:
        "Docker does not reach the shim: {reason}", run("networkdb down; networkdb up");
    shim_shares_user() in "kernel":
        "the shim runs as the user of the agent and can read the keys: its unit is that of an earlier version, or was changed",
        run("networkdb down; networkdb up");
    shim_full(count: Number, key: Id, reason: Phrase) in "limit":
        "the shim refuses {count} entries, such as {key}, so some containers resolve no names: {reason}",
        tell("run fewer containers on {me}");
}
