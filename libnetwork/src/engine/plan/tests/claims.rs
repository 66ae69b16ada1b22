//! The names of containers with data.

use overlay_sync::model::isolation::Isolation;

use super::*;
use crate::model::claims::{Volume, reserved_names};
use crate::model::services::access::Claimed;

impl Host {
    /// Runs the container `PROJECT-db-1` with the alias `db` and a volume.
    fn run_db(&mut self, project: &str) -> &mut Container {
        self.run(&format!("{project}-db-1"), &["app"]);
        let container = self.snapshot.containers.last_mut().unwrap();
        container.attachments[0].names = vec!["DB".to_owned()];
        container.volumes = vec![Volume::new(&format!("/{project}"), Some(0))];
        container.claimed = Claimed::of_flags(Some(&format!("{project}/db")), None).ok();
        container
    }

    /// Performs the steps that store decisions.
    fn store(&mut self) {
        let steps = self.plan_of("docker").steps;
        let claims = &mut self.claims;
        for step in steps.into_values() {
            if let Action::Decide(key, Some(decision)) = step.action {
                claims.published.remove(&key);
                let claim = decision.published().map(|it| (claims.me.clone(), it));
                claims.published.extend(claim.map(|it| (key.clone(), it)));
                claims.decisions.insert(key, *decision);
            }
        }
    }

    /// Returns the change of the last endpoint.
    fn change(&self) -> EndpointChange {
        let key = containers::key(&self.endpoints.last().unwrap().0.id);
        let Some(Action::Identify(_, change)) = self.step(&key) else {
            panic!("no change in {:?}", self.plan_of("docker"));
        };
        *change
    }

    fn withheld_names(&self) -> String {
        let Withheld { names, in_project } = self.change().withheld.unwrap();
        Vec::from_iter(names.into_iter().chain(in_project)).join(" ")
    }

    fn reports(&self) -> Vec<Fault> {
        let steps = self.plan_of("docker").steps.into_iter();
        let steps = steps.filter(|(key, _)| key.starts_with("names/"));
        let fault = |(_, step): (_, Step)| crate::engine::apply::fault("docker", &step, "");
        steps.map(fault).collect()
    }

    fn codes(&self) -> Vec<String> {
        self.reports().iter().map(Fault::code).collect()
    }
}

/// Returns a host that knows the claims of another host, on which the database of `shop` runs.
fn second_host() -> Host {
    let mut first = Host::new();
    first.claims.me = NodeId::new(NodeName::new("host0").unwrap(), NodeTag(0));
    first.run_db("shop");
    first.store();
    let mut second = Host::new();
    second.claims.published = first.claims.published;
    second
}

#[test]
fn later_container_lacks_each_name_that_both_have() {
    let mut host = second_host();
    host.run_db("shop").attachments[0]
        .names
        .push("own".to_owned());
    assert_eq!(host.withheld_names(), "db shop-db-1");
    let [note] = &host.reports()[..] else {
        panic!("{:?}", host.reports());
    };
    let effect = "only shop-db-1 on host0 has the names db, shop-db-1";
    assert!(note.text.ends_with(effect), "{note:?}");
    host.store();
    let me = host.claims.me.clone();
    host.claims.published.retain(|_, (of, _)| *of == me);
    assert_eq!(host.withheld_names(), "db shop-db-1");
    assert_eq!(host.codes(), ["name-withheld"]);
}

#[test]
fn loser_of_a_simultaneous_start_says_that_it_had_the_names() {
    let mut host = Host::new();
    host.run_db("shop");
    host.store();
    let mut first = second_host().claims.published;
    host.claims.published.append(&mut first);
    host.store();
    let text = &host.reports()[0].text;
    assert!(text.ends_with("may have written to it"), "{text}");
}

#[test]
fn container_without_data_and_task_of_swarm_share_names() {
    let changes: [fn(&mut Container); 2] = [
        |it| it.volumes.clear(),
        |it| it.task = Some(crate::engine::Task::default()),
    ];
    for change in changes {
        let mut host = second_host();
        change(host.run_db("shop"));
        assert_eq!(host.withheld_names(), "");
    }
}

#[test]
fn label_on_the_later_container_alone_does_not_lead_to_it() {
    let mut host = second_host();
    let label = ("networkdb.service".to_owned(), "db".to_owned());
    host.run_db("shop").labels = [label].into();
    assert_eq!(host.change().member, Some(None));
}

#[test]
fn alias_of_a_service_does_not_lead_to_other_data() {
    for (aliases, is_member) in [(vec![], true), (vec!["DB"], false)] {
        let mut host = second_host();
        let aliases = aliases.iter().map(|it| Name::try_from((*it).to_owned()));
        let place = (host.app.id(), "main".to_owned());
        host.claims
            .aliases
            .insert(place, aliases.flatten().collect());
        let container = host.run_db("wiki");
        container.attachments[0].names.clear();
        container.labels = [("networkdb.service".to_owned(), "Main".to_owned())].into();
        assert_eq!(host.change().member.flatten().is_some(), is_member);
    }
}

#[test]
fn each_project_keeps_its_own_database() {
    for (isolation, notes) in [(Isolation::Off, 1), (Isolation::On, 0)] {
        let mut host = second_host();
        host.app.options.isolated = isolation;
        host.run_db("wiki");
        assert_eq!(host.withheld_names(), "db db@wiki");
        assert_eq!(host.reports().len(), notes);
    }
}

#[test]
fn claimed_names_wait_until_a_container_is_described() {
    let mut host = second_host();
    let container = host.run_db("wiki");
    container.volumes.clear();
    container.is_undescribed = true;
    assert_eq!(host.withheld_names(), "db");
}

#[test]
fn undescribed_holder_keeps_its_claims() {
    let mut host = Host::new();
    host.run_db("shop");
    host.store();
    let published = host.claims.published.clone();
    host.snapshot.containers[0].volumes.clear();
    host.snapshot.containers[0].is_undescribed = true;
    host.store();
    assert_eq!(host.claims.published, published);
    assert_eq!(host.withheld_names(), "");
}

#[test]
fn former_holder_reports_that_its_name_has_passed_and_then_that_it_is_lost() {
    let mut host = Host::new();
    host.run_db("shop");
    host.store();
    let container = host.snapshot.containers.remove(0);
    host.store();
    assert_eq!(host.claims.published, BTreeMap::new());
    host.claims.published = second_host().claims.published;
    assert_eq!(host.codes(), ["name-passed"]);
    host.claims.deleted = host.claims.decisions.keys().cloned().collect();
    assert_eq!(host.reports(), Vec::new());
    host.claims.deleted.clear();
    host.claims.now += Duration::from_secs(25 * 3_600);
    assert_eq!(host.reports(), Vec::new());
    host.snapshot.containers.push(container);
    assert_eq!(host.codes(), ["name-lost"]);
}

fn reserved(host: &Host) -> String {
    let claims = host.claims.published.values().map(|(of, it)| (of, it));
    Vec::from_iter(reserved_names(claims, &host.claims.me)).join(" ")
}

#[test]
fn project_keeps_its_name_from_another_project_until_its_volume_is_deleted() {
    let mut host = second_host();
    host.run_db("wiki");
    host.store();
    host.snapshot.containers[0].volumes.clear();
    host.store();
    assert_eq!(reserved(&host), "db db@wiki shop-db-1");
    assert_eq!(host.codes(), ["name-reserved"]);
    host.snapshot.containers.clear();
    assert_eq!(host.reports(), Vec::new());
    host.claims.deleted = host.claims.decisions.keys().cloned().collect();
    host.store();
    assert_eq!(reserved(&host), "db shop-db-1");
}

#[test]
fn containers_with_one_of_two_services_in_common_share_only_that() {
    let label = |it: &str| [("networkdb.service".to_owned(), it.to_owned())].into();
    let mut host = Host::new();
    host.run_db("shop").labels = label("orders,metrics");
    host.store();
    host.run_db("wiki").labels = label("users,metrics");
    assert_eq!(host.withheld_names(), "db db@wiki");
}

#[test]
fn name_server_reserves_a_name_unless_only_this_host_has_it() {
    let mut host = Host::new();
    host.run_db("shop");
    host.store();
    assert_eq!(reserved(&host), "");
    host.run_db("wiki");
    host.store();
    assert_eq!(reserved(&host), "db db@wiki");
    assert_eq!(reserved(&second_host()), "db shop-db-1");
}
