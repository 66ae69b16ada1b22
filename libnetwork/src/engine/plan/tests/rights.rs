//! The engine of a user. Each case has the engine of root as its control.

use std::collections::BTreeMap;

use super::*;
use crate::controller::Plug;
use crate::model::services::access::Claimed;

const USER: &str = "podman:deploy";

fn rights(host: &Host) -> Rights {
    Rights {
        user: "deploy".to_owned().try_into().unwrap(),
        networks: [host.app.id()].into(),
    }
}

/// Returns a host on which the plugin of the user has connected the container `web`.
fn host() -> Host {
    let mut host = Host::new();
    host.snapshot.has_plugin = true;
    host.run("web", &["app"]);
    let endpoint = &mut host.endpoints[0].0;
    endpoint.is_of_engine = false;
    endpoint.plug = Some(Plug {
        engine: USER.to_owned(),
        container: "web".to_owned(),
        ..Plug::default()
    });
    host
}

/// Returns true if the plan has a step, first without the limits of a user and then with them.
fn has_step(mut host: Host, is_it: fn(&Action) -> bool) -> [bool; 2] {
    let unlimited = host.plan_of(USER);
    let rights = rights(&host);
    let own = Vec::from_iter(host.endpoints.iter().map(|it| it.0.clone()));
    let ignored = rights.confine(&mut host.snapshot, &own);
    let mut limited = host.plan_of(USER);
    rights.restrict(&mut limited, ignored);
    [unlimited, limited].map(|plan| plan.steps.values().any(|it| is_it(&it.action)))
}

fn labels(all: &[(&str, &str)]) -> BTreeMap<String, String> {
    let owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    all.iter().map(owned).collect()
}

#[test]
fn network_of_a_user_is_not_defined() {
    let mut host = host();
    host.snapshot.networks.push(Network {
        is_ours: true,
        ..bridge("own")
    });
    host.run("keeper", &["own"]);
    assert_eq!(
        has_step(host, |it| matches!(it, Action::Define(..))),
        [true, false]
    );
}

#[test]
fn removed_copy_returns_and_stays_in_the_cluster() {
    let removed = || {
        let mut host = Host::new();
        host.snapshot.networks.clear();
        host.snapshot.removed.insert("app".to_owned());
        let bound = (host.app.id(), Duration::ZERO);
        host.memory.bound.insert("app".to_owned(), bound);
        host
    };
    assert_eq!(
        has_step(removed(), |it| matches!(it, Action::Undefine(..))),
        [true, false]
    );
    assert_eq!(
        has_step(removed(), |it| matches!(it, Action::CreateNetwork(_))),
        [false, true]
    );
}

#[test]
fn snapshot_leads_to_no_endpoint_namespace_or_mac_address() {
    let mut forged = host();
    forged.endpoints.clear();
    assert_eq!(
        has_step(forged, |it| matches!(it, Action::Replug(..))),
        [true, false]
    );
    let mut forged = host();
    forged.snapshot.containers[0].namespace = Some("/proc/1/ns/net".into());
    let moves = |it: &Action| matches!(it, Action::Identify(own, change) if change.namespace.as_ref() != Some(&own.namespace));
    assert_eq!(has_step(forged, moves), [true, false]);
    let mut forged = host();
    forged.snapshot.containers[0].attachments[0].mac = "02:00:00:00:00:01".parse().ok();
    let has_mac = |it: &Action| matches!(it, Action::Identify(_, change) if change.mac.is_some());
    assert_eq!(has_step(forged, has_mac), [true, false]);
}

#[test]
fn label_gives_a_service_but_no_port() {
    fn ports(action: &Action) -> Option<usize> {
        let Action::Identify(_, change) = action else {
            return None;
        };
        Some(change.member.clone()??.labels?.ports.len())
    }
    for key in ["networkdb.publish", "networkdb.publish.mail"] {
        let labelled = || {
            let mut host = host();
            host.snapshot.containers[0].labels =
                labels(&[("networkdb.service", "mail"), (key, "25:80")]);
            host
        };
        assert_eq!(
            has_step(labelled(), |it| ports(it) == Some(1)),
            [true, false]
        );
        assert_eq!(
            has_step(labelled(), |it| ports(it) == Some(0)),
            [false, true]
        );
    }
}

#[test]
fn chosen_name_servers_are_neither_asked_nor_replaced() {
    let with_dns = || {
        let mut host = host();
        host.snapshot.containers[0].name_servers = vec![[192, 0, 2, 53].into()];
        host
    };
    let asks = |it: &Action| matches!(it, Action::SetView(.., view) if !view.upstream.is_empty());
    assert_eq!(has_step(with_dns(), asks), [true, false]);
    let is_closed = |it: &Action| matches!(it, Action::SetView(.., view) if view.has_no_upstream && !view.is_trivial());
    assert_eq!(has_step(with_dns(), is_closed), [false, true]);
    assert_eq!(has_step(host(), is_closed), [false, false]);
}

#[test]
fn project_of_a_user_is_none_of_compose() {
    let composed = [
        ("com.docker.compose.project", "shop"),
        ("com.docker.compose.service", "db"),
    ];
    for (given, identity) in [
        (&[][..], "user.deploy/web"),
        (&[("networkdb.identity", "shop/api")], "user.deploy/api"),
        (&composed, "user.deploy/db"),
    ] {
        let mut host = host();
        let claimed = Claimed::take(&mut labels(given), Ok(&BTreeMap::new()));
        host.snapshot.containers[0].claimed = Some(claimed);
        rights(&host).confine(&mut host.snapshot, &[]);
        let claimed = host.snapshot.containers[0].claimed.as_ref().unwrap();
        assert_eq!(claimed.access("web").identity, identity);
    }
}

#[test]
fn request_needs_a_grant_and_loses_its_ports_and_labels() {
    let host = host();
    let all = Networks::from_iter([host.app.clone()]);
    let mut asked = PlugRequest::default();
    asked.plug.network = "app".to_owned();
    asked.ports = vec!["25:80".parse().unwrap()];
    asked.labels = labels(&[("networkdb.identity", "shop/web")]);
    let mut rights = rights(&host);
    let (_, admitted) = rights.admit(asked.clone(), &all, 255).unwrap();
    assert!(admitted.ports.is_empty() && admitted.labels.is_empty());
    assert!(
        rights
            .admit(asked.clone(), &all, 256)
            .unwrap_err()
            .contains("at most 256")
    );
    rights.networks.clear();
    assert!(
        rights
            .admit(asked, &all, 0)
            .unwrap_err()
            .contains("may not use")
    );
    assert_eq!(rights.visible(&all).iter().count(), 0);
}
