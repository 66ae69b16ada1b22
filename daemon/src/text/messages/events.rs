//! The codes of the events. The file with the events stores them, so a code keeps its name and its parameters.
//!
//! A text continues the name of a host. Of two codes with one kind, the later one says more. `after` is the duration of what
//! has ended. `details` begins with a colon. Both can be empty.

libnetwork::codes! {
    pub(crate)
    // An event of release 0.1.7 or earlier, in the parts that `stored` has found.
    stored(start: Words, after: Words, details: Words, service: Service, host: Word) in "other": "{start}{after}{details}";

    // Hosts.
    host_joined() in "host-joined": "joined";
    cluster_created() in "host-joined": "created the cluster";
    agent_went_off() in "host-down": "stopped its agent";
    went_down(listed: Phrase) in "host-down": "went down{listed}";
    went_down_forwarding(listed: Phrase) in "host-down": "went down, but its containers still answer{listed}";
    containers_silent() in "host-containers": "is still down, and its containers no longer answer";
    containers_answer() in "host-containers": "is still down, but its containers answer";
    agent_came_on(after: Words) in "host-returned": "started its agent again{after}";
    returned(after: Words) in "host-returned": "returned{after}";
    rebooted() in "host-returned": "returned after a reboot";
    left_or_removed() in "host-left": "left or was removed";
    left() in "host-left": "left";
    was_removed() in "host-removed": "was removed";
    was_revoked() in "host-removed": "was removed for good";
    was_replaced() in "host-removed": "was replaced by a new host";
    removed(host: Word) in "host-removed": "removed {host}";
    revoked(host: Word) in "host-removed": "removed {host} for good";
    moved(from: Ip, to: Ip) in "host-address": "moved from {from} to {to}";
    release_changed(from: Word, to: Word) in "host-release": "changed from release {from} to {to}";
    drained(host: Word) in "host-drained": "drained {host}";
    resumed(host: Word) in "host-resumed": "resumed {host}";

    // Findings. `details` is the sentence of the finding, which a later release can remove.
    finding_began(by: Phrase, details: Words, service: Service) in "finding-began": "found{by}{details}";
    finding_ended(after: Words, details: Words, service: Service) in "finding-ended": "ended{after}{details}";

    // Services and their containers.
    service_unready(service: Service, network: Word) in "service-unready": "service {service} in {network} has no ready container";
    service_abandoned(service: Service, network: Word) in "service-unready":
        "service {service} in {network} has no container on a host that is up";
    service_listed(service: Service, network: Word, after: Words) in "service-ready":
        "service {service} in {network} is listed by a host that is up again{after}";
    service_ready(service: Service, network: Word, after: Words, details: Phrase) in "service-ready":
        "service {service} in {network} has a ready container again{after}{details}";
    container_ready(container: Word, service: Service, network: Word) in "container-ready":
        "container {container} in service {service} in {network} became ready";
    container_unready(container: Word, service: Service, network: Word) in "container-unready":
        "container {container} in service {service} in {network} is no longer ready";

    // Definitions, without and with the host of the command.
    network_was_created(network: Word) in "network-created": "network {network} was created";
    created_network(network: Word) in "network-created": "created network {network}";
    network_was_changed(network: Word, details: Phrase) in "network-changed": "network {network} was changed{details}";
    changed_network(network: Word, details: Phrase) in "network-changed": "changed network {network}{details}";
    network_was_removed(network: Word) in "network-removed": "network {network} was removed";
    removed_network(network: Word) in "network-removed": "removed network {network}";
    service_was_created(service: Service, network: Word) in "service-created": "service {service} in {network} was created";
    created_service(service: Service, network: Word) in "service-created": "created service {service} in {network}";
    service_was_changed(service: Service, network: Word, details: Phrase) in "service-changed":
        "service {service} in {network} was changed{details}";
    changed_service(service: Service, network: Word, details: Phrase) in "service-changed":
        "changed service {service} in {network}{details}";
    service_was_removed(service: Service, network: Word) in "service-removed": "service {service} in {network} was removed";
    removed_service(service: Service, network: Word) in "service-removed": "removed service {service} in {network}";

    // Access.
    key_was_rotated() in "key-rotated": "the gossip key was rotated";
    rotated_key() in "key-rotated": "rotated the gossip key";
    invitation_issued(hosts: Words, life: Words) in "invitation-issued": "issued an invitation for {hosts}, valid for {life}";
    invitation_used(name: Word, from: Word) in "invitation-used": "admitted {name} from {from} with an invitation";
    grant_given(networks: Phrase, user: Word) in "grant-given": "granted {networks} to user {user}";
    grant_ended(networks: Phrase, user: Word) in "grant-ended": "revoked {networks} from user {user}";
}
