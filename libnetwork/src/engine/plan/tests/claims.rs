//! The names of containers with data.

use super::*;
use crate::engine::Data;
use crate::model::claims::{Claim, Decision, Standing, reserved_names};
use crate::model::services::access::Claimed;

/// Makes a container one of Compose.
pub(super) fn compose(container: &mut Container, project: &str, service: &str) {
    for (key, value) in [("project", project), ("service", service)] {
        let labels = &mut container.details.labels;
        labels.insert(format!("com.docker.compose.{key}"), value.to_owned());
    }
    container.claimed = Claimed::of_flags(Some(&format!("{project}/{service}")), None).ok();
}

impl Host {
    /// Runs the container `PROJECT-SERVICE-1` with the alias `SERVICE` and the volume `files`.
    fn run_service(&mut self, project: &str, service: &str) -> &mut Container {
        self.run(&format!("{project}-{service}-1"), &["app"]);
        let container = self.snapshot.containers.last_mut().unwrap();
        container.attachments[0].names = vec![service.to_uppercase()];
        container.mounts.data = Data::Some;
        container.mounts.volumes = [format!("{project}_files")].into();
        compose(container, project, service);
        container
    }

    /// Performs the steps that store claims, until none is left.
    fn store(&mut self) {
        for _ in 0..3 {
            for step in self.plan_of("docker").steps.into_values() {
                if let Action::Claim(key, claim) = step.action {
                    let claims = &mut self.claims;
                    claims.published.remove(&key);
                    claims.decisions.remove(&key);
                    let claim = claim.map(|it| (key, (claims.me.clone(), *it)));
                    claims.published.extend(claim);
                }
            }
        }
        let steps = self.plan_of("docker").steps;
        assert!(
            !steps.keys().any(|it| it.starts_with("right/")),
            "{steps:?}"
        );
    }

    /// Stores the decision of release 0.1.7 about a name of the last container.
    fn decide(&mut self, name: &str, standing: Standing) {
        let container = self.snapshot.containers.last().unwrap();
        let claim = Claim {
            name: name.to_owned(),
            engine: "docker".to_owned(),
            container: container.name.clone(),
            composed: Some("shop/db".to_owned()),
            standing,
            ..Claim::default()
        };
        let key = format!("app/{}/{name}", self.claims.me.tag());
        let published = (self.claims.me.clone(), claim.clone());
        self.claims.published.insert(key.clone(), published);
        let decision = Decision {
            claim,
            network: "app".to_owned(),
            container_id: container.id.clone(),
            is_minor: name.contains('@'),
        };
        self.claims.decisions.insert(key, decision);
    }

    /// Returns the withheld names of the last container, and those in its project.
    fn withheld_names(&self) -> String {
        let key = containers::key(&self.endpoints.last().unwrap().0.id);
        let Some(Action::Identify(_, change)) = self.step(&key) else {
            panic!("no change in {:?}", self.plan_of("docker"));
        };
        let Withheld { names, in_project } = change.withheld.unwrap();
        Vec::from_iter(names.into_iter().chain(in_project)).join(" ")
    }

    fn codes(&self) -> Vec<String> {
        let steps = self.plan_of("docker").steps.into_iter();
        let steps = steps.filter(|(key, _)| key.starts_with("names/"));
        let code = |(_, step): (_, Step)| crate::engine::apply::fault("docker", &step, "").code();
        steps.map(code).collect()
    }

    fn is_refused(&self) -> bool {
        let container = self.snapshot.containers.last().unwrap();
        let refusal = self
            .claims
            .refusal("app", container, &Attachment::default());
        refusal.is_some()
    }
}

/// Returns a host that knows the claims of another host, on which the database of `shop` runs.
pub(super) fn second_host() -> Host {
    let mut first = Host::new();
    first.claims.me = NodeId::new(NodeName::new("host0").unwrap(), NodeTag(0));
    first.run_service("shop", "db");
    first.store();
    let mut second = Host::new();
    second.claims.published = first.claims.published;
    second
}

#[test]
fn second_database_that_was_not_refused_lacks_its_names() {
    let mut host = second_host();
    host.run_service("shop", "db");
    assert!(host.is_refused());
    host.store();
    assert_eq!(host.withheld_names(), "db shop-db-1");
    assert_eq!(host.codes(), ["name-lost"]);
    host.snapshot.containers[0].is_undescribed = true;
    assert_eq!(host.withheld_names(), "db shop-db-1");
}

#[test]
fn second_database_in_a_sidecar_takes_the_names_of_a_new_owner() {
    for (seconds, withheld) in [(5, "db shop-db-1"), (3_600, "")] {
        let mut host = second_host();
        let mut sidecar = host.run_service("shop", "db").clone();
        host.snapshot.containers[0].mounts.data = Data::None;
        host.store();
        host.claims.now += Duration::from_secs(seconds);
        sidecar.details.shares = Some(std::mem::replace(&mut sidecar.id, "side".to_owned()));
        sidecar.attachments.clear();
        host.snapshot.containers.push(sidecar);
        host.store();
        assert_eq!(host.withheld_names(), withheld);
    }
}

#[test]
fn other_containers_share_their_names() {
    let changes: [fn(&mut Container); 4] = [
        |it| it.mounts.data = Data::None,
        |it| it.labels = [("networkdb.service".to_owned(), "store".to_owned())].into(),
        |it| it.claimed = None,
        |it| compose(it, "shop", "other"),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut host = second_host();
        change(host.run_service("shop", "db"));
        assert!(!host.is_refused(), "{case}");
        host.store();
        assert_eq!(host.withheld_names(), "", "{case}");
    }
}

#[test]
fn clients_of_a_project_never_reach_the_data_of_another() {
    let mut host = second_host();
    host.run_service("blog", "web");
    host.run_service("blog", "db");
    host.store();
    assert_eq!(host.withheld_names(), "db@blog");
    for is_reserved in [true, false] {
        host.snapshot.containers.pop();
        host.store();
        let claims = host.claims.published.values().map(|it| (&it.0, &it.1));
        let reserved = reserved_names(claims, &host.claims.me);
        assert_eq!(reserved.contains("db@blog"), is_reserved);
    }
}

#[test]
fn volume_of_services_on_different_hosts_is_noted() {
    let mut host = second_host();
    host.run_service("shop", "backup");
    host.store();
    assert_eq!(host.codes(), ["volume-not-shared"]);
}

#[test]
fn upgrade_changes_no_name() {
    for (standing, withheld) in [(Standing::Holds, ""), (Standing::Later, "db")] {
        let mut host = second_host();
        host.run_service("shop", "db");
        host.decide("db", standing);
        host.decide("db@shop", standing);
        for _ in 0..2 {
            assert_eq!(host.withheld_names(), withheld);
            assert!(!host.is_refused());
            host.store();
        }
        assert_eq!(host.codes().is_empty(), withheld.is_empty());
        let mut container = host.snapshot.containers.pop().unwrap();
        host.store();
        assert!(host.claims.decisions.is_empty());
        container.id = "new".to_owned();
        host.snapshot.containers.push(container);
        assert_eq!(host.is_refused(), standing == Standing::Later);
    }
}
