//! Rules for the networks that swarm uses.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other steps concern containers"
)]

use super::*;
use crate::engine::{Role, Task};
use crate::model::networks::SwarmNetwork;

impl Host {
    /// Returns a host whose engine has the local copy of a network for swarm.
    fn with_role(role: Role) -> Self {
        let mut host = Self::new();
        let swarm = SwarmNetwork::new("app".to_owned()).unwrap();
        host.app.swarm = Some(swarm);
        let local = &mut host.snapshot.networks[0];
        (local.id, local.name) = ("app-local".to_owned(), "app-local".to_owned());
        host.snapshot.swarm.role = role;
        host
    }

    /// Performs the steps for swarm until none is left, and returns the names of all networks.
    fn settle(&mut self) -> Vec<String> {
        for _ in 0..10 {
            for step in self.plan_of("docker").steps.into_values() {
                self.perform(step.action);
            }
        }
        let names = self.snapshot.networks.iter().map(|it| it.name.clone());
        let names = names.map(|it| it.replace(&self.app.config_name(), "config"));
        names.collect::<BTreeSet<_>>().into_iter().collect()
    }

    fn perform(&mut self, action: Action) {
        let (snapshot, copy_of) = (&mut self.snapshot, Some(self.app.id()));
        let ours = |name: &str| Network {
            is_ours: true,
            copy_of: copy_of.clone(),
            settings: Settings::from(&self.app),
            ..bridge(name)
        };
        match action {
            Action::Swarm(SwarmChange::EnablePlugin) => snapshot.swarm.plugin = Some(true),
            Action::Swarm(SwarmChange::RemovePlugin) => snapshot.swarm.plugin = None,
            Action::Swarm(SwarmChange::CreateStandIn(_)) => snapshot.networks.push(ours("app")),
            Action::CreateNetwork(it) => snapshot.networks.push(ours(&it.local_name())),
            Action::Swarm(SwarmChange::CreateConfig(it)) => snapshot.networks.push(Network {
                is_config: true,
                copy_of,
                ..bridge(&it.config_name())
            }),
            Action::Swarm(SwarmChange::CreateGlobal(it)) => snapshot.networks.push(Network {
                is_ours: true,
                is_global: true,
                config_from: Some(it.config_name()),
                ..bridge("app")
            }),
            Action::RemoveNetwork(id) | Action::RemoveConfig(id) => {
                snapshot.networks.retain(|it| it.id != id);
            }
            Action::ShareId(_, id) => {
                self.app.swarm.as_mut().unwrap().add_id(&id);
            }
            Action::Undefine(..) | Action::Define(..) => panic!("{action:?}"),
            _ => {}
        }
    }

    fn faults(&self) -> String {
        let steps = self.plan_of("docker").steps.into_values();
        let faults = steps.filter_map(|step| match step.action {
            Action::Report(fault) => Some(format!("{}; {}", fault.text, fault.remedy)),
            _ => None,
        });
        faults.collect()
    }
}

#[test]
fn engine_follows_its_role() {
    let mut host = Host::with_role(Role::Unknown);
    assert_eq!(host.settle(), ["app-local"]);
    host.snapshot.swarm.role = Role::Outside;
    assert_eq!(host.settle(), ["app", "app-local"]);
    assert_eq!((host.snapshot.swarm.plugin, &*host.faults()), (None, ""));
    host.snapshot.swarm.role = Role::Worker;
    assert_eq!(host.settle(), ["app-local", "config"]);
    assert!(host.faults().contains("no manager has created it"));
    host.snapshot.swarm.role = Role::Manager;
    assert_eq!(host.settle(), ["app", "app-local", "config"]);
    assert_eq!(host.app.swarm.as_ref().unwrap().ids, ["app"]);
    assert_eq!(
        (host.snapshot.swarm.plugin, &*host.faults()),
        (Some(true), "")
    );
    host.snapshot.networks.retain(|it| !it.is_global);
    host.snapshot.swarm.role = Role::Outside;
    assert_eq!(host.settle(), ["app", "app-local"]);
    assert_eq!(host.snapshot.swarm.plugin, None);
}

#[test]
fn pruned_networks_return_and_the_cluster_keeps_its_own() {
    let mut host = Host::with_role(Role::Manager);
    let all = host.settle();
    for network in std::mem::take(&mut host.snapshot.networks) {
        let bound = (host.app.id(), Duration::ZERO);
        host.memory.bound.insert(network.id.clone(), bound);
        host.snapshot.removed.insert(network.id);
    }
    assert_eq!(host.settle(), all);
}

#[test]
fn nothing_is_left_of_a_network_that_swarm_no_longer_has() {
    let mut host = Host::with_role(Role::Manager);
    host.settle();
    host.app = Host::new().app;
    assert_eq!(host.settle(), ["app"]);
    assert!(!host.snapshot.networks[0].is_global);
    assert_eq!(host.snapshot.swarm.plugin, None);
}

#[test]
fn node_takes_no_tasks_while_the_name_is_taken() {
    let mut host = Host::with_role(Role::Outside);
    host.settle();
    host.run("web", &["app"]);
    host.snapshot.swarm.role = Role::Worker;
    assert_eq!(host.settle(), ["app", "app-local"]);
    assert!(host.faults().contains("again, in network app-local, "));
    host.snapshot.networks[1] = bridge("app");
    assert_eq!(host.settle(), ["app", "app-local"]);
    assert!(host.faults().contains("docker network rm app"));
}

#[test]
fn only_a_manager_needs_the_plugin() {
    let mut host = Host::with_role(Role::Manager);
    host.settle();
    host.snapshot.swarm.without_plugin =
        vec![("w".into(), Role::Worker), ("m".into(), Role::Manager)];
    let faults = host.faults();
    assert!(faults.contains("manager m of") && !faults.contains("manager w"));
}

#[test]
fn task_is_in_the_service_of_its_name() {
    let mut host = Host::with_role(Role::Manager);
    host.settle();
    host.snapshot.networks.push(bridge("overlay"));
    host.run("task", &["app"]);
    host.run("foreign", &["overlay"]);
    for container in &mut host.snapshot.containers {
        container.task = Some(Task {
            service: "shop_web".to_owned(),
            short_name: Some("web".to_owned()),
        });
    }
    let labels = &mut host.snapshot.containers[0].labels;
    labels.insert("networkdb.publish".to_owned(), "8080:80".to_owned());
    let key = format!("endpoint/{}", host.endpoints[0].0.id);
    let Some(Action::Identify(_, change)) = host.step(&key) else {
        panic!("no step");
    };
    let member = change.member.flatten().unwrap();
    let labels = member.labels.unwrap();
    assert_eq!(
        (member.service.as_str(), labels.ports.len()),
        ("shop_web", 1)
    );
    assert_eq!((labels.aliases[0].as_str(), &*host.faults()), ("web", ""));
}
