//! Containers in the namespace of the first one.

use proptest::prelude::*;

use super::*;
use crate::controller::Plug;

const SERVICE: &str = "networkdb.service";

fn host(is_plugged: bool) -> Host {
    let mut host = Host::new();
    host.run("nomad_init_1", &["app"]);
    host.snapshot.containers[0].is_ready = true;
    if is_plugged {
        host.snapshot.containers[0].attachments.clear();
        host.endpoints[0].0.plug = Some(Plug {
            engine: "cni".to_owned(),
            ..Plug::default()
        });
    }
    host
}

impl Host {
    /// Adds a ready container that shares the network of the last one.
    fn share(&mut self, service: Option<&str>) -> &mut Container {
        let all = &mut self.snapshot.containers;
        let mut new = Container {
            id: format!("task{}", all.len()),
            labels: BTreeMap::from_iter(service.map(|it| (SERVICE.to_owned(), it.to_owned()))),
            is_running: true,
            is_ready: true,
            ..Container::default()
        };
        new.details.shares = all.last().map(|it| it.id.clone());
        all.push(new);
        all.last_mut().unwrap()
    }

    /// Performs the step of the endpoint. Returns its readiness, `None` if it is in no service.
    fn readiness(&mut self) -> Option<bool> {
        let step = self.step(&containers::key(&self.endpoints[0].0.id));
        let member = &mut self.endpoints[0].0.member;
        if let Some(Action::Identify(_, change)) = step {
            *member = change.member.unwrap();
        }
        member.as_ref().map(|it| it.is_ready)
    }
}

proptest! {
    #[test]
    fn group_serves_while_its_labelled_members_do(
        is_plugged: bool,
        states in prop::collection::vec(prop::collection::vec(any::<[bool; 3]>(), 0..4), 1..4),
    ) {
        let mut host = host(is_plugged);
        for members in states {
            host.snapshot.containers.truncate(1);
            for [has_label, runs, is_well] in &members {
                let new = host.share(has_label.then_some("web"));
                (new.is_running, new.is_ready) = (*runs, *runs && *is_well);
            }
            let is_ready = members.contains(&[true; 3]) && !members.contains(&[true, true, false]);
            prop_assert_eq!(host.readiness(), members.iter().any(|it| it[0]).then_some(is_ready));
            let mut steps = host.plan_of("docker").steps.into_keys();
            prop_assert!(!steps.any(|it| it.starts_with("labels/") || it.starts_with("endpoint/")));
        }
    }

    #[test]
    fn member_without_labels_never_changes_the_readiness_of_an_owner_with_labels(
        is_plugged: bool,
        is_ready: bool,
        members in prop::collection::vec(any::<[bool; 2]>(), 1..4),
    ) {
        let mut host = host(is_plugged);
        let owner = &mut host.snapshot.containers[0];
        owner.is_ready = is_ready;
        owner.labels.insert(SERVICE.to_owned(), "web".to_owned());
        for [runs, is_well] in members {
            let new = host.share(None);
            (new.is_running, new.is_ready) = (runs, runs && is_well);
        }
        prop_assert_eq!(host.readiness(), Some(is_ready));
    }
}

#[test]
fn member_without_labels_does_not_drain_an_owner_that_has_none_either() {
    let mut host = host(false);
    host.share(None).is_ready = false;
    assert!(host.plan_of("docker").groups["nomad_init_1"].is_ready);
}

#[test]
fn service_of_the_plugin_drains_with_its_task_and_stays_drained() {
    let mut host = host(true);
    let given = json!({"service": "web", "is_ready": true});
    host.endpoints[0].0.member = serde_json::from_value(given).unwrap();
    host.share(None).is_ready = false;
    assert_eq!(host.readiness(), Some(false));
    host.snapshot.containers.truncate(1);
    assert_eq!(host.readiness(), Some(false));
    host.share(Some("other"));
    assert_eq!(host.readiness(), Some(true));
    assert!(host.step("labels/task1").is_some());
}

#[test]
fn service_stays_while_a_member_is_not_described() {
    for is_plugged in [false, true] {
        let mut host = host(is_plugged);
        host.share(Some("web"));
        assert_eq!(host.readiness(), Some(true));
        host.snapshot.containers.truncate(1);
        host.share(None).details.is_entering = true;
        assert_eq!(host.readiness(), Some(true));
    }
}

#[test]
fn label_that_loses_is_reported() {
    let mut host = host(false);
    host.share(Some("web"));
    host.share(Some("other"));
    assert!(host.step("labels/task1").is_none() && host.step("labels/task2").is_some());
}

#[test]
fn circle_has_no_owner() {
    let mut host = host(false);
    host.share(Some("web")).details.shares = Some("task1".to_owned());
    assert_eq!(host.readiness(), None);
}

#[test]
fn refused_sidecar_starts_when_its_owner_runs_in_our_network() {
    for (runs, is_ours) in [(true, true), (true, false), (false, true)] {
        let mut host = host(false);
        let sidecar = host.share(None);
        (sidecar.is_running, sidecar.is_refused) = (false, true);
        host.snapshot.containers[0].is_running = runs;
        host.snapshot.networks[0].is_ours = is_ours;
        let expected = (runs && is_ours).then(|| Action::Start("task1".to_owned()));
        assert_eq!(host.step("container/task1"), expected);
    }
}

#[test]
fn container_that_a_user_may_have_stopped_is_only_reported() {
    let mut host = host(false);
    let container = &mut host.snapshot.containers[0];
    container.is_running = false;
    container.left_stopped = Some("port is already allocated".to_owned());
    let id = container.id.clone();
    assert_eq!(host.step(&format!("container/{id}")), None);
    let step = host.step(&format!("stopped/{id}"));
    assert!(matches!(step, Some(Action::Report(_))), "{step:?}");
}

#[test]
fn start_stays_planned_while_the_container_enters_its_network() {
    for is_refused in [true, false] {
        let mut host = host(false);
        let container = &mut host.snapshot.containers[0];
        container.is_refused = is_refused;
        container.details.is_entering = true;
        let id = container.id.clone();
        let step = host.step(&format!("container/{id}"));
        assert_eq!(step, is_refused.then_some(Action::Start(id)));
    }
}

#[test]
fn newer_member_with_another_service_changes_nothing() {
    let mut host = host(false);
    let newer = host.share(Some("other"));
    (newer.is_ready, newer.details.created) = (false, "2027-01-01T00:00:00.51Z".to_owned());
    newer
        .labels
        .insert("networkdb.publish".to_owned(), "81:81".to_owned());
    host.share(Some("web")).details.created = "2027-01-01T00:00:00.5Z".to_owned();
    let group = &host.plan_of("docker").groups["nomad_init_1"];
    assert_eq!(group.labels, host.snapshot.containers[2].labels);
    assert!(group.is_ready);
    assert!(host.step("labels/task1").is_some() && host.step("labels/task2").is_none());
}
