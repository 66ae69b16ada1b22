//! A network has left the engine, and has returned with the id `app` in place of `old`.

use super::*;
use crate::engine::Placeholder;

/// Returns a host with the container `web`, which was created in the old network.
fn host() -> Host {
    let mut host = Host::new();
    host.run("web", &[]);
    let web = &mut host.snapshot.containers[0];
    (web.first_network, web.details.created) = (Some("old".to_owned()), "2027".to_owned());
    host
}

fn placeholder(name: &str, containers: &[&str]) -> Network {
    let placeholder = Placeholder {
        id: "old".to_owned(),
        name: "app".to_owned(),
        containers: containers.iter().map(ToString::to_string).collect(),
    };
    Network {
        id: format!("of-{name}"),
        placeholder: Some(placeholder),
        ..bridge(name)
    }
}

fn attachment(network: &str) -> Attachment {
    Attachment {
        network: Some(network.to_owned()),
        network_name: "app".to_owned(),
        ..Attachment::default()
    }
}

fn reconnect() -> Option<Action> {
    Some(Action::Reconnect("web".to_owned(), "app".to_owned()))
}

#[test]
fn stopped_container_gets_its_old_id_and_then_the_new_network() {
    let mut host = host();
    let web = &mut host.snapshot.containers[0];
    (web.is_running, web.attachments) = (false, vec![attachment("old")]);
    host.pinned.insert("old".to_owned());
    let keep = Action::KeepId("old".to_owned(), "app".to_owned());
    assert_eq!(host.step("network/old"), Some(keep));
    assert_eq!(host.step("container/web"), None);

    host.snapshot.networks.push(placeholder("old", &[]));
    assert_eq!(host.step("container/web"), reconnect());
    host.snapshot.containers[0].attachments = vec![attachment("app")];
    assert_eq!(
        [host.step("container/web"), host.step("network/old")],
        [None, None]
    );

    host.snapshot.containers.clear();
    let remove = Action::RemoveNetwork("of-old".to_owned());
    assert_eq!(host.step("network/old"), Some(remove));
}

#[test]
fn container_of_a_bridge_is_left_alone() {
    let mut host = host();
    let web = &mut host.snapshot.containers[0];
    (web.is_running, web.attachments) = (false, vec![attachment("old")]);
    host.snapshot.networks = vec![bridge("app")];
    assert_eq!(
        [host.step("container/web"), host.step("network/old")],
        [None, None]
    );
}

#[test]
fn container_of_a_removed_bridge_does_not_enter_our_network_of_that_name() {
    let mut host = host();
    let web = &mut host.snapshot.containers[0];
    (web.is_running, web.first_network) = (false, None);
    web.attachments = vec![attachment("old")];
    assert_eq!(host.step("container/web"), None);
    host.snapshot.networks.push(placeholder("old", &[]));
    assert_eq!(host.step("container/web"), reconnect(), "the host has left");
    assert_eq!(host.step("network/old"), None);
}

#[test]
fn id_of_our_network_is_stored_while_a_container_names_it() {
    let mut host = host();
    let pin = |id: &str, is_kept| Some(Action::Pin(id.to_owned(), is_kept));
    host.pinned = BTreeSet::from(["old".to_owned()]);
    assert_eq!(host.step("pin/app"), pin("app", true));
    assert_eq!(host.step("pin/old"), pin("old", false));
    host.snapshot.containers[0].attachments = vec![attachment("old")];
    assert_eq!(host.step("pin/old"), None);
}

#[test]
fn disconnected_container_is_connected_once_or_named() {
    let mut host = host();
    host.snapshot.containers[0].first_network = None;
    assert_eq!(
        host.step("container/web"),
        None,
        "a user has disconnected it"
    );
    host.snapshot.networks.push(placeholder("was", &["web"]));
    assert_eq!(
        [host.step("container/web"), host.step("network/was")],
        [reconnect(), None]
    );

    let copy = host.snapshot.networks.remove(0);
    let Some(Action::Report(fault)) = host.step("container/web") else {
        panic!("no finding");
    };
    assert_eq!(fault.code(), "container-lost-network");

    host.snapshot.networks.push(copy);
    host.snapshot.containers[0].attachments = vec![attachment("app")];
    assert_eq!(host.step("container/web"), reconnect(), "it was refused");
    host.snapshot.containers[0].attachments[0].address = Some([10, 1, 0, 2].into());
    let remove = Action::RemoveNetwork("of-was".to_owned());
    assert_eq!(host.step("network/was"), Some(remove));
}

#[test]
fn earlier_endpoint_of_a_disconnected_container_ends_first() {
    let mut host = Host::new();
    host.run("web", &["app"]);
    host.snapshot.containers[0].attachments.clear();
    host.snapshot.networks.push(placeholder("was", &["web"]));
    let key = format!("endpoint/{}", host.endpoints[0].0.id);
    assert_eq!(host.plan_of("docker").steps[&key].after, Duration::ZERO);
    assert_eq!(host.step("container/web"), None);
}

#[test]
fn earlier_endpoints_in_other_networks_end_first_too() {
    let mut host = Host::new();
    host.run("web", &["app"]);
    host.endpoints[0].0.network = NetworkId::new("other").unwrap();
    host.snapshot.networks.push(placeholder("was", &["web"]));
    host.snapshot.containers[0].attachments[0].network_name = "other".to_owned();
    assert_eq!(host.step("container/web"), reconnect(), "it is in use");
    host.snapshot.containers[0].attachments.clear();
    assert_eq!(host.step("container/web"), None);
}
