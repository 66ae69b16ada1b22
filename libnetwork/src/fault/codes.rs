//! The codes of the faults of containers, their networks and their engines.

use super::remedy::{ANY, Advice, THEN, run, tell};

/// Remedy for a fault whose text already states the cause.
pub const RETRIED: Advice = tell("remove the cause; the agent tries again");

/// The step for a container that is replaced after each crash, and so has no lasting log.
const REPLACED: Advice = tell("find the cause in the log of the swarm service, systemd unit or job that starts the container, and correct it; or stop that service, unit or job").unless("target");

/// The step for a service whose container is on a drained host.
const DRAINED: Advice = tell(
    "end the maintenance and resume that host, or start a container of the service on another host",
)
.only("is_drained");

/// Step that restarts the agent. Use it only if the agent is known to still have its state.
pub const RESTART_AGENT: Advice = run("networkdb down && networkdb up");

const RETRIED_OR_RESTART: Advice =
    tell("the agent tries again; if this lasts, restart the container");
const EVERYWHERE: Advice =
    tell("remove its containers and the network on all hosts first").when("to change a network");
const RECREATE: Advice = tell("remove its containers on {me}, and create them again");
const RESTART: Advice = run("{engine} restart {target}");
const REMOVE_OURS: Advice = run("networkdb network rm {ours}")
    .when("if no host needs the network")
    .on(ANY);
const REMOVE_OTHER: Advice =
    run("{engine} network rm {other}").when("if no container needs the other network");
const WITH_COMPOSE: Advice = run("docker compose up -d --force-recreate")
    .when("with Compose, in the directory of its project");
crate::codes! {
    pub
    // The start of the controller and of engines.
    controller_failed(error: Text) in "endpoint" after 1: "{me} cannot attach containers: {error}",
        tell("remove the cause").run("networkdb down && networkdb up");
    addresses_unavailable(error: Text) in "endpoint" after 1: "{me} cannot attach containers: {error}", RETRIED;
    upkeep_failed(task: Phrase, error: Text) in "definition" after 30: "{me} cannot {task}: {error}", RETRIED;
    driver_missing(network: Text, error: Text) in "definition" after 1:
        "network {network} has no driver: {error}", tell("start its plugin");
    docker_socket_unavailable(socket: Text, error: Text) in "endpoint" after 1:
        "Docker cannot use the networks of the cluster: {socket}: {error}", RETRIED;
    podman_cannot_inspect(container: Word, error: Text) in "endpoint" after 1:
        "podman cannot inspect container {container}, so its names and health are not updated: {error}",
        run("podman network disconnect NETWORK {container}").when("if Podman has refused to connect it to a network"),
        tell("restart it").when("otherwise");

    // The Podman of a user. `Fault::of_user` recognizes these codes by the start of their names.
    user_podman(user: Word, text: Phrase, remedy: Command) in "note": "rootless Podman of user {user}: {text}", tell("{remedy}");
    user_label_publishes(container: Text, label: Word, service: Service, network: Word, ports: Word) in "note":
        "label {label} of the rootless container {container} has no effect, because only root opens ports",
        run("networkdb service update --network {network} {service} --publish-add {ports}").when("to open them"),
        tell("create the container again without that label").when(THEN);
    user_name_servers_ignored(container: Text) in "note":
        "the option --dns of the rootless container {container} is not supported, so it resolves only the names of containers and services",
        tell("create it again without that option");
    user_ports_not_forwarded(user: Word, container: Text) in "note":
        "the -p ports of container {container} do not work: user {user} has set Podman to forward them with pasta, which cannot reach the cluster's networks",
        tell("set rootless_port_forwarder to rootlessport in containers.conf, and start the container again");

    // The controller.
    controller_left() in "endpoint" after 1:
        "{me} cannot attach containers: it has left the cluster, or the agent's own network that held its state", RESTART_AGENT;
    network_broken(network: Text, error: Text) in "definition" after 1:
        "network {network} does not work on {me}: {error}", RETRIED;
    bridge_hides_route(network: Word, subnet: Net, route: Net) in "definition" after 1:
        "network {network} of {me} has the subnet {subnet}, which overlaps the route to {route}",
        tell("remove its containers").run("networkdb network rm {network}");
    attached_not_connected(container: Word, network: Word, error: Text) in "endpoint" after 1:
        "container {container} is not connected to network {network}: {error}",
        run("networkdb detach --network {network} {container}").when("if this lasts, to attach it again");
    container_not_connected(container: Text, network: Text, error: Text) in "endpoint" after 1:
        "container {container} is not connected to network {network}: {error}",
        tell("if this lasts, restart the container, or create it again if it has a fixed address");
    container_mtu(container: Text, mtu: Number, error: Text) in "endpoint" after 1:
        "container {container} does not get the MTU {mtu}: {error}", tell("restart the container");
    names_unavailable(container: Text, error: Text) in "endpoint" after 1:
        "container {container} does not find others by name: {error}", RETRIED_OR_RESTART;
    names_unreliable(container: Text, error: Text) in "endpoint" after 1:
        "container {container} may not find others by name: {error}", RETRIED_OR_RESTART;
    names_unordered(container: Text, error: Text) in "endpoint" after 1:
        "container {container} does not know the order of its networks: {error}", RETRIED_OR_RESTART;
    names_outdated(network: Text, error: Text) in "definition" after 1:
        "network {network}: the name server does not get new names: {error}",
        tell("raise the limits of the agent on memory and open files, if it has reached one; the agent tries again");
    wireguard_claimed(claimant: Phrase, holder: Phrase, address: Ip) in "endpoint" after 10:
        "host {claimant} claims the WireGuard address or key of {holder} at {address}, so {me} exchanges no encrypted traffic with it",
        tell("give each host a tunnel address of its own"),
        run("networkdb key rotate --remove HOST").when("if one of them is not yours or no longer exists").on(ANY);

    // Hosts with inner addresses, and relays.
    inner_address_refused(hosts: Phrase, source: Ip) in "address" after 4:
        "the others do not reach {me} at its address, and those at {hosts} cannot reach it through WireGuard either",
        tell("run networkdb with a data path and without --data-path-addr").on("those hosts"),
        tell("let your router forward the ports of {me}").when("otherwise").run("networkdb up --advertise-addr {source}");
    inner_address_needs_encryption(member: Ip, network: Word) in "address" after 1:
        "the host at {member} can reach {me} only through WireGuard, but {me} uses the unencrypted network {network}",
        run("networkdb network update {network} --encrypted").on(ANY);
    ip_version_differs(member: Ip, interface: Word) in "address" after 1:
        "the host at {member} has another IP version, and {me} cannot use an address inside WireGuard while its own address is fixed",
        tell("remove any --bind-addr").run("networkdb up --advertise-addr {interface}");
    inner_address_unreachable(hosts: Phrase) in "address" after 10:
        "the hosts at {hosts} cannot reach the hosts that are behind a NAT or have another IP version",
        tell("run networkdb with a data path and without --data-path-addr").on("those hosts");
    ipv6_port_unavailable(port: Number, error: Text) in "port" after 1:
        "hosts with only IPv6 cannot join through this one, because it cannot listen on TCP port {port} of IPv6: {error}", RETRIED;
    member_address_unreachable(answered: Ip, advertised: Ip) in "address" after 5:
        "another host answers this one at {answered}, but not at {advertised}, the address that it advertises",
        run("networkdb up --advertise-addr {answered}").when("if all hosts reach it at {answered}").on("that host");
    relay_failed(error: Text) in "tunnel" after 3:
        "{me} cannot use relays, or reach hosts behind a NAT: {error}", RETRIED;

    // Services.
    backend_not_announced(container: Text, error: Text) in "service" after 1:
        "container {container} is not in its service: {error}", RETRIED;
    backend_not_prepared(container: Text, error: Text) in "endpoint" after 1:
        "container {container} is not in its service: {error}", RETRIED_OR_RESTART;
    labels_invalid(container: Text, errors: Phrase) in "service" after 1:
        "container {container}: {errors}", tell("correct its labels, and create it again");
    access_label_unused(container: Text, network: Word) in "service" after 3:
        "the label networkdb.allow or networkdb.identity of container {container} has no effect, because it is in no isolated network",
        run("networkdb network update {network} --isolated=watch").when("to see what isolation would refuse").on(ANY);
    access_label_refused(container: Text, network: Word) in "service" after 1:
        "container {container} is cut off from the networks of the cluster, because it has the label networkdb.allow, and none of them is isolated",
        run("networkdb network update {network} --isolated=watch").when("to connect it, and to see what isolation would refuse").on(ANY),
        tell("or create it again without that label");
    access_not_announced(container: Text, error: Text) in "endpoint" after 1:
        "the isolated network of container {container} refuses its connections: {error}", RETRIED;
    image_labels_applied(container: Text, image: Word, labels: Word) in "note":
        "the image {image} of container {container} configures services of the cluster with its labels: {labels}",
        run("networkdb up --image-labels=false").when("to ignore such labels, which ends their services and closes their ports").on("each host");
    image_labels_ignored(container: Text, image: Word, labels: Word) in "service" after 1:
        "labels of container {container} have no effect, because they come from its image {image}: {labels}",
        tell("create it again, and give each of these labels another value or an empty one"),
        tell("or remove them from the image, and give them to the container");
    image_labels_unknown(container: Text, image: Word, error: Text) in "service" after 1:
        "the labels of container {container} have no effect, because those of its image {image} cannot be read: {error}",
        tell("create the container again from an image that exists"),
        WITH_COMPOSE;
    labels_not_applied(service: Service, error: Text) in "service" after 1:
        "service {service} does not follow the labels of its containers: {error}", RETRIED;
    label_port_taken(service: Service, network: Text, container: Text, port: Text, owner: Service, owner_network: Text)
        in "service" after 1:
        "service {service} of network {network} lacks a port of container {container}: port {port} belongs to service {owner} of network {owner_network}",
        tell("correct its label networkdb.publish, or remove the other service with its containers, stopped ones included");
    label_ports_differ(service: Service, network: Word, container: Text, ports: Word, others: Phrase) in "service" after 1:
        "service {service} of network {network} lacks a port of container {container}: its label asks for {ports}, {others}",
        tell("correct the labels"),
        run("networkdb service update --network {network} --publish-add {ports} {service}").when("or, to override the labels from now on").on(ANY);
    service_port_taken(service: Service, network: Word, port: Word, owner: Service, owner_network: Text) in "service" after 1:
        "service {service} of network {network} lacks a port: port {port} belongs to service {owner} of network {owner_network}",
        run("networkdb service update --network {network} --publish-rm {port} {service}").on(ANY);
    service_changes_conflict(service: Service, network: Word, setting: Phrase, kept: Phrase, lost: Phrase) in "service" after 5:
        "two commands have set the {setting} of service {service} of network {network} at the same time: {kept} is in effect, and {lost} was discarded",
        tell("if you want the discarded value, set it again"),
        run("networkdb service update --network {network} {service}").when("to accept the value in effect and end this report").on(ANY);
    service_removed_and_changed(service: Service, network: Word, remover: Text, changer: Text) in "service" after 5:
        "service {service} of network {network} was removed on host {remover} while host {changer} changed it",
        tell("create it again"),
        run("networkdb service rm --network {network} {service}").when("to confirm the removal instead").on(ANY);
    network_changes_conflict(network: Word, setting: Phrase, kept: Phrase, lost: Phrase) in "definition" after 5:
        "two commands have set the {setting} of network {network} at the same time: {kept} is in effect, and {lost} was discarded",
        tell("if you want the discarded value, set it again"),
        run("networkdb network update {network}").when("to accept the value in effect and end this report").on(ANY);
    network_removed_and_changed(network: Text, remover: Text, changer: Text, id: Word) in "definition" after 5:
        "network {network} was removed on host {remover} while host {changer} changed it",
        tell("create it again"),
        run("networkdb network rm {id}").when("to confirm the removal instead").on(ANY);
    network_removed_and_kept(network: Word, remover: Text, changer: Text) in "definition" after 5:
        "network {network} was removed on host {remover} while host {changer} changed it, so it still exists",
        tell("remove it again"),
        run("networkdb network update {network}").when("to keep the network and end this report").on(ANY);
    service_without_containers(service: Service, network: Text, ports: Phrase) in "note":
        "service {service} of network {network} has no running container, so its ports refuse connections: {ports}",
        tell("start its containers, or remove the service");
    port_serves_nobody(port: Text, service: Service, network: Text, cause: Phrase, is_drained: Flag) in "service":
        "port {port} of service {service} in network {network} serves nobody: {cause}",
        tell("repair the container, or correct the target of the port or the check").unless("is_drained"),
        DRAINED;
    replica_crashing(container: Text, services: Service, code: Word, engine: Word, target: Word) in "endpoint":
        "container {container} of service {services} keeps crashing, with exit code {code}",
        tell("correct the cause and start the container again, or remove it").only("target"),
        run("{engine} logs --tail 20 {target}").when("to see why it exits").only("target"),
        REPLACED;
    service_not_ready(service: Service, network: Word, cause: Phrase, is_drained: Flag) in "service":
        "service {service} of network {network} has running containers, but none is ready: {cause}",
        tell("repair the container, or correct its check; if it is not a server, take it out of the service").unless("is_drained"),
        DRAINED,
        run("networkdb service inspect --network {network} {service}").when("to see all its containers");
    port_shared(service: Service, port: Text, address: Ip) in "note":
        "another program of {me} has port {port} at {address}, so service {service} is not published there",
        tell("clients have to use another address");
    port_users_unknown(error: Text) in "service" after 5:
        "{me} cannot keep track of the programs that have published ports: {error}", RETRIED;
    label_scheduler_differs(container: Text, scheduler: Word, service: Service, network: Word) in "service" after 3:
        "container {container} asks for the scheduler {scheduler}, and service {service} of network {network} has another one",
        tell("correct the labels"),
        run("networkdb service update --network {network} --scheduler {scheduler} {service}").when("or, to override the labels from now on").on(ANY);
    label_on_network(label: Word, network: Word) in "service" after 1:
        "label {label} of network {network} has no effect",
        tell("move it to the containers").on(ANY).run("networkdb network update --label-rm {label} {network}");
    label_on_swarm_service(label: Word, service: Word) in "service" after 1:
        "label {label} of the swarm service {service} has no effect, because its containers do not have it",
        tell("use --container-label, or in a stack file the labels of the service itself, not those under deploy");
    container_without_multicast(container: Text, error: Text) in "endpoint" after 1:
        "container {container} cannot send multicast to its network: {error}", RETRIED_OR_RESTART;
    group_on_gateway(container: Text, group: Ip, network: Text, address: Ip) in "endpoint" after 1:
        "container {container} has joined the group {group} only on its interface to the outside, so it gets no multicast of network {network}",
        tell("let its program use the interface with {address}; for JGroups, set jgroups.bind_addr");
    container_not_confined(container: Text, error: Text) in "endpoint" after 1:
        "container {container} can take the addresses of other containers on its gateway bridge: {error}", RETRIED;
    container_not_listed(container: Text, error: Text) in "endpoint" after 1:
        "discovery does not list container {container} correctly: {error}", RETRIED;
    discovery_unavailable(network: Text, error: Text) in "definition" after 1:
        "{me} does not list the containers of network {network}: {error}", RETRIED;
    discovery_directory_foreign(network: Text, directory: Word, user: Number) in "definition" after 1:
        "{me} does not list the containers of network {network}: {directory} belongs to another user than the agent",
        run("chown {user} {directory}");
    host_not_connected(network: Word, error: Text) in "endpoint" after 1:
        "programs of {me} do not reach network {network}: {error}",
        RETRIED,
        run("networkdb unexpose {network}").when("to remove their access instead");
    host_without_names(network: Text, error: Text) in "endpoint" after 1:
        "programs of {me} do not find the names of network {network}: {error}", RETRIED;
    ports_not_followed(network: Text, error: Text) in "service" after 1:
        "{me} cannot update the published ports of network {network}: {error}", RETRIED;

    // The networks of an engine.
    engine_silent(engine: Word, error: Text) in "endpoint" after 1:
        "{engine} does not list its networks and containers: {error}",
        tell("restart {engine} if it hangs"),
        run("{engine} ps").when("to see whether it answers");
    engine_network_missing(network: Text, engine: Word, error: Text, ours: Word) in "definition" after 1:
        "network {network} is missing in {engine}: {error}",
        RETRIED,
        REMOVE_OURS;
    engine_needs_ipv4(network: Text, engine: Word) in "definition" after 1:
        "network {network} is missing in {engine}: it has no IPv4 subnet",
        tell("create it with an IPv4 subnet, too"),
        run("networkdb engine remove").when("only if {engine} needs no networks of the cluster");
    engine_network_reserved(network: Text, engine: Word, reason: Phrase, ours: Word) in "definition" after 1:
        "network {network} is missing in {engine}: {reason}",
        run("networkdb network rm {ours}").when("to create it with another name").on(ANY);
    engine_network_taken(network: Text, engine: Word, reason: Phrase, ours: Word, other: Word, is_bridge: Flag) in "definition" after 1:
        "network {network} is missing in {engine}: {reason}",
        run("networkdb engine move {ours}").when("to move the containers of that bridge").only("is_bridge"),
        REMOVE_OTHER,
        REMOVE_OURS.when("to remove the network of the cluster instead");
    engine_gateway_overlaps(network: Text, subnet: Net, theirs: Net, other: Word, engine: Word) in "definition" after 1:
        "containers cannot start in network {network}: its subnet {subnet} overlaps {theirs} of {other}",
        tell("stop the containers in {other}").when("to have it recreated with another subnet").run("{engine} network rm {other}");
    bridge_overlaps(other: Word, engine: Word, theirs: Net, network: Text, subnet: Net) in "note":
        "network {other} of {engine} has the subnet {theirs}, which overlaps {subnet} of network {network}, so no container can be in both",
        tell("give {other} another subnet, and keep {subnet} out of the address pools of {engine}").when("if a container needs both"),
        REMOVE_OTHER;
    engine_network_not_encrypted(network: Text, engine: Word, ours: Word) in "definition" after 1:
        "network {network} is encrypted in {engine}, but not in the cluster", run("networkdb network update {ours} --encrypted").on(ANY);
    engine_network_differs(network: Text, setting: Phrase, engine: Word) in "definition" after 1:
        "network {network} has {setting} in {engine} than in the cluster", EVERYWHERE;
    engine_option_unsupported(network: Text, reason: Phrase) in "definition" after 1:
        "network {network}: {reason}", EVERYWHERE;
    engine_network_not_internal(network: Text, engine: Word) in "definition" after 1:
        "network {network} is internal, but its containers in {engine} reach the outside", RECREATE;
    engine_network_twice(network: Text, engine: Word) in "definition" after 1:
        "network {network} exists twice in {engine}", RECREATE;
    engine_network_invalid(network: Id, engine: Word, reason: Phrase, target: Word) in "definition" after 1:
        "the cluster cannot have network {network} of {engine}: {reason}", run("{engine} network rm {target}");
    engine_network_undefined(network: Text, engine: Word, error: Text, target: Word) in "definition" after 1:
        "network {network} of {engine} is missing in the cluster: {error}",
        RETRIED,
        run("{engine} network rm {target}").when("if no container needs it");
    engine_network_not_removed(network: Id, engine: Word, error: Text) in "definition" after 1:
        "network {network} cannot be removed from {engine}: {error}", RETRIED;
    network_not_removed(network: Text, error: Text) in "definition" after 1:
        "network {network} cannot be removed from the cluster: {error}", RETRIED;
    network_not_updated(network: Text, error: Text) in "definition" after 1:
        "the state of network {network} cannot be updated: {error}", RETRIED;

    // The containers of an engine.
    container_not_reclaimed(container: Phrase, error: Text, engine: Word, target: Word) in "endpoint" after 1:
        "container {container} is not connected: {error}", RESTART;
    container_without_names(container: Text, error: Text, engine: Word, target: Word) in "endpoint" after 1:
        "container {container} is not found by its names: {error}", RESTART;
    container_unusable(container: Text, address: Ip, network: Text, reason: Phrase, engine: Word, target: Word)
        in "endpoint" after 1:
        "container {container} at {address} does not work in network {network}: {reason}", RESTART;
    container_without_gateway(container: Text, engine: Word, network: Text, target: Word) in "endpoint" after 1:
        "container {container} does not reach the outside and publishes no ports: {engine} uses the gateway of the internal network {network}",
        run("{engine} network connect bridge {target}"),
        tell("upgrade to Docker 25").when("so that it does not happen again");
    container_lost_namespace(container: Text, owner: Text, engine: Word, target: Word) in "endpoint" after 1:
        "container {container} has no network: it shared the network of {owner}, which has restarted", RESTART;
    gateway_without_ipv6(network: Text, gateway: Word, engine: Word) in "note":
        "containers of {engine} in network {network} do not reach the outside over IPv6, because their gateway network {gateway} has only IPv4",
        tell("first set the sysctl accept_ra of its interface to 2").when("if {me} gets its IPv6 route from router advertisements"),
        tell("first set the sysctl net.ipv6.conf.all.forwarding to 1").when("if Docker's firewall-backend is nftables"),
        tell("stop the containers in {gateway}").when("to have that network recreated with IPv6").run("{engine} network rm {gateway}");
    ports_need_userland_proxy(container: Text) in "note":
        "Docker has userland-proxy off, so its containers in networks of the cluster do not reach each other's -p ports on {me}, such as those of {container}",
        tell("connect by name, or turn that setting on and restart Docker and its containers");
    container_not_started(container: Text, error: Text, engine: Word, target: Word) in "endpoint" after 1:
        "container {container} has a restart policy, but does not start: {error}",
        RETRIED,
        run("{engine} rm {target}").when("if it is no longer needed"),
        run("{engine} update --restart no {target}").when("if it should stay stopped");
    container_crashing(container: Text, code: Word, engine: Word, target: Word) in "endpoint":
        "container {container} keeps crashing, with exit code {code}",
        tell("correct the cause and start the container again, or remove it").only("target"),
        run("{engine} logs --tail 20 {target}").when("to see why it exits").only("target"),
        REPLACED;
    container_left_stopped(container: Text, reason: Text, engine: Word, target: Word) in "note":
        "container {container} has a restart policy, but stays stopped: {reason}",
        run("{engine} start {target}").when("if it should run"),
        run("{engine} update --restart no {target}").when("if a user has stopped it");
    container_lost_network(container: Text, network: Text, error: Text) in "endpoint" after 1:
        "container {container} has lost network {network}: {error}",
        tell("create the container again"),
        WITH_COMPOSE;
    address_not_freed(container: Text, error: Text) in "endpoint" after 1:
        "the address of the exited container {container} is not released: {error}", RETRIED;

    // Containers with data.
    volume_on_several_hosts(container: Text, network: Text, hosts: Phrase) in "note":
        "containers with the name {container} in network {network} have separate volumes or folders on {hosts}; a client gets the one on its own host first, and otherwise the oldest",
        tell("remove one, or rename it").when("if they are meant to be one database"),
        tell("create each of them again with the label networkdb.service=NAME").when("if they are replicas");
    volume_not_shared(volume: Text, project: Text, places: Phrase) in "note":
        "the services of project {project} do not see each other's files in volume {volume}, because each host has its own: {places}",
        tell("run these services on one host, or put the volume on a file server");
    name_withheld(container: Text, names: Phrase, network: Text) in "endpoint" after 1:
        "container {container} lacks the names {names} in network {network}, because an earlier release gave them to other data",
        tell("remove this container").when("if it was started by mistake"),
        tell("create it again").when("otherwise");
    name_lost(container: Text, network: Text, service: Phrase, holder: Phrase) in "endpoint" after 1:
        "container {container} lacks its names in network {network}, because the Compose service {service} was on {holder} first, with separate data",
        tell("remove this container, and start the services that depend on it with --no-deps").when("if it was started by mistake"),
        tell("remove the other container").when("if this one has the right data"),
        tell("create it again with the label networkdb.service=NAME").when("only if they are replicas");

    // Swarm.
    swarm_role_unknown(engine: Word, error: Text) in "endpoint" after 1:
        "{engine} does not say whether it is in a swarm: {error}",
        RETRIED,
        run("{engine} info").when("to see its answer");
    swarm_manager_without_plugin(manager: Text) in "endpoint" after 1:
        "the manager {manager} of swarm lacks the networkdb plugin: while it is the leader, no task starts on networks of the cluster",
        tell("add that host to the cluster"),
        run("networkdb status").when("if it is a member already").on("{manager}");
    swarm_plugin_missing(engine: Word, error: Text) in "endpoint" after 1:
        "tasks of swarm cannot use the networks of the cluster, because {engine} lacks the networkdb plugin: {error}", RETRIED;
    swarm_plugin_silent(engine: Word, error: Text) in "endpoint" after 1:
        "tasks of swarm cannot start on the networks of the cluster, because the networkdb plugin does not answer: {error}",
        tell("wait, because the agent tries to replace it"),
        run("{engine} plugin disable --force networkdb-swarm").when("if this lasts");
    swarm_plugin_not_removed(engine: Word, error: Text) in "endpoint" after 1:
        "the networkdb plugin for swarm cannot be removed from {engine}: {error}", RETRIED;
    swarm_network_missing(network: Text, error: Text) in "definition" after 1:
        "network {network} is missing in swarm: {error}", RETRIED;
    swarm_network_not_created(network: Text, error: Text) in "definition" after 1:
        "network {network} for swarm is missing on {me}: {error}", RETRIED;
    swarm_name_taken(network: Text, engine: Word, other: Word) in "definition" after 1:
        "network {network} for swarm is missing on {me}: {engine} has another network with that name", REMOVE_OTHER;
    swarm_name_in_use(network: Text, local: Text) in "definition" after 1:
        "network {network} for swarm is missing on {me}: containers use an earlier, local network with that name",
        tell("create these containers again, in network {local}, which replaces it for containers outside of swarm");
    swarm_api_without_address(service: Service, label: Text, network: Word) in "note":
        "the swarm service {service} has the label {label}, but a program that reads swarm's API finds no address for it in network {network}",
        tell("move such labels to its containers").on(ANY).run("networkdb network update {network} --discovery"),
        tell("let that program read the containers at /run/networkdb/discovery/{network}/docker.sock; labels other than traefik.* and prometheus.* need --discovery-prefix");
    swarm_without_manager(network: Text) in "definition" after 1:
        "network {network} for swarm is missing on {me}: no manager has created it",
        tell("add the managers to the cluster"),
        run("networkdb status").when("if they are members already").on("a manager");
}
