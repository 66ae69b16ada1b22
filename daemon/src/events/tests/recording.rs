//! Tests of the recorder and its clock.

use super::*;

#[test]
fn dead_host_keeps_its_containers_although_it_is_replaced_at_once() {
    let mut agent = Agent::new();
    agent.take_down("host2");
    assert_eq!(agent.run(2), [""; 0]);
    agent.view.hosts.remove("host2");
    agent.view.ended.insert("host2".to_owned(), End::Replaced);
    agent.view.hosts.insert("new".to_owned(), host("host4"));
    let story = [
        "102 host4 joined",
        "100 host2 went down; it last listed db",
        "102 host2 was replaced by a new host",
    ];
    assert_eq!(agent.run(3_600), story);
}

#[test]
fn first_event_waits_for_the_name_of_its_host() {
    let mut agent = Agent::new();
    agent.recorder = Recorder::new(BTreeMap::new(), None);
    let mut nameless = host("host1");
    nameless.is_described = false;
    nameless.host.name = "0123456789ab".to_owned();
    agent.view.hosts = [("host1".to_owned(), nameless)].into();
    assert_eq!(agent.run(1), [""; 0]);
    agent.view.hosts = [("host1".to_owned(), host("host1"))].into();
    assert_eq!(agent.run(10), ["100 host1 created the cluster"]);
}

#[test]
fn short_absence_is_no_outage_and_a_long_one_has_its_real_beginning() {
    let mut agent = Agent::new();
    agent.take_down("host2");
    agent.run(4);
    agent.view.hosts.insert("host2".to_owned(), host("host2"));
    assert_eq!(agent.run(6), [""; 0]);
    agent.take_down("host2");
    agent
        .view
        .readiness
        .insert("web".to_owned(), Readiness::Unready);
    let story = [
        "110 - service web in app has no ready container",
        "110 host2 went down; it last listed db",
    ];
    assert_eq!(agent.run(240), story);
    agent.view = cluster();
    let story = [
        "350 host2 returned after 4 min",
        "350 - service web in app has a ready container again after 4 min",
    ];
    assert_eq!(agent.run(100), story);
}

#[test]
fn restart_invents_nothing() {
    let mut agent = Agent::new();
    agent.view.findings.insert("disk".to_owned(), finding());
    assert_eq!(
        agent.run(10),
        ["100 host1 found: the data path of host1 has stopped"]
    );
    let settled = agent.view.clone();
    agent.restart(50);
    // The new agent has not heard of the others yet, and its findings need some time.
    agent.take_down("host2");
    agent.view.findings.clear();
    agent
        .view
        .readiness
        .insert("web".to_owned(), Readiness::Unready);
    assert_eq!(agent.run(20), [""; 0]);
    agent.view = settled;
    assert_eq!(agent.run(3_600), [""; 0]);
}

#[test]
fn changes_during_a_stop_have_an_interval_and_no_duration() {
    let mut agent = Agent::new();
    agent.view.findings.insert("disk".to_owned(), finding());
    agent.run(10);
    agent.restart(890);
    agent.view = cluster();
    agent.take_down("host2");
    agent.view.hosts.get_mut("host3").unwrap().host.release = "2".to_owned();
    let web = agent.view.definitions.get_mut("web").unwrap();
    web.values = [("check".to_owned(), "tcp:80".to_owned())].into();
    web.settings = [("check", "1"), ("label a", "2")]
        .map(|it| (it.0.to_owned(), it.1.to_owned()))
        .into();
    // The new agent has not published its record yet.
    let own = agent.view.hosts.get_mut("host1").unwrap();
    own.is_described = false;
    own.host.name = "0123456789ab".to_owned();
    agent.view.key = "new".to_owned();
    agent.view.boot = "new".to_owned();
    let story = [
        "110..1000 host3 changed from release 1 to 2",
        "110..1000 host3 changed service web in app: check (not set) -> tcp:80, label a",
        "110..1000 - the gossip key was rotated",
        "1000 host1 returned after a reboot",
        "110..1000 host2 went down; it last listed db",
        "110..1060 host1 ended: the data path of host1 has stopped",
    ];
    assert_eq!(agent.run(100), story);
}

#[test]
fn change_from_the_other_side_of_a_partition_is_unobserved() {
    let mut agent = Agent::new();
    agent.take_down("host3");
    agent.run(100);
    agent.view = cluster();
    agent.run(1);
    agent.view.definitions.clear();
    agent.view.readiness.clear();
    assert_eq!(
        agent.run(100),
        ["100..201 host3 removed service web in app"]
    );
}

#[test]
fn texts_have_no_secret_and_no_control_character() {
    let text = format!("a\n\x1b[2J {}", TOKEN.trim());
    let cause = codes::finding_began("", &text, "");
    let event = Event::new(0, &text, &cause).on("a", &text);
    assert_eq!(
        event.clone().written().text,
        r"founda\u{a}\u{1b}[2J <secret>"
    );
    assert!(
        !serde_json::to_string(&event)
            .unwrap()
            .contains(&TOKEN[10..20])
    );
}

#[test]
fn only_a_majority_moves_the_time_of_a_host() {
    const WRONG: i64 = 7_200_000;
    let ahead = |readings: &[&[Option<i64>]]| {
        let mut clock = Clock::default();
        for others in readings {
            let others = others.to_vec();
            clock.read(&Reading {
                local_ms: START_MS,
                elapsed: Duration::ZERO,
                others,
            });
        }
        (clock.ahead_ms, clock.corrections)
    };
    assert_eq!(
        ahead(&[&[Some(3), Some(WRONG)], &[None, Some(WRONG)]]),
        (0, vec![])
    );
    assert_eq!(ahead(&[&[Some(WRONG)]]), (0, vec![]), "two hosts");
    assert_eq!(
        ahead(&[&[Some(WRONG), Some(WRONG), None, None]]),
        (0, vec![])
    );
    let correction = Correction(START_MS..=START_MS, -WRONG);
    let own = ahead(&[&[None; 2], &[Some(-WRONG); 2], &[None, Some(-WRONG)]]);
    assert_eq!(own, (-WRONG, vec![correction]));
}

#[test]
fn switchover_names_both_containers() {
    let mut agent = Agent::new();
    let mut switch = |names: &[&str]| {
        let containers = names.iter().map(|it| Container {
            name: (*it).to_owned(),
            host: "host1".to_owned(),
        });
        agent.view.ready = [("web".to_owned(), containers.collect())].into();
        agent.run(10)
    };
    assert_eq!(
        switch(&["pg1"]),
        ["100 host1 container pg1 in service web in app became ready"]
    );
    let story = [
        "110 host1 container pg1 in service web in app is no longer ready",
        "110 host1 container pg2 in service web in app became ready",
    ];
    assert_eq!(switch(&["pg2"]), story);
    agent.restart(5);
    assert_eq!(agent.run(100), [""; 0]);
    // The file of release 0.1.6 has no containers.
    agent
        .recorder
        .known
        .retain(|key, _| !key.starts_with("container"));
    agent.restart(5);
    assert_eq!(agent.run(100), [""; 0]);
}

#[test]
fn container_that_goes_and_returns_just_after_a_start_has_exact_times() {
    let mut agent = Agent::new();
    let container = Container {
        name: "pg1".to_owned(),
        host: "host1".to_owned(),
    };
    agent.view.ready = [("web".to_owned(), vec![container])].into();
    agent.run(10);
    agent.restart(5);
    agent.run(2);
    let ready = std::mem::take(&mut agent.view.ready);
    agent.run(2);
    agent.view.ready = ready;
    let story = ["119 host1 container pg1 in service web in app became ready"];
    assert_eq!(agent.run(2), story);
}

#[test]
fn each_code_has_a_kind() {
    for code in &codes::ALL[1..] {
        let cause = libnetwork::fault::Coded {
            code,
            arguments: Vec::new(),
        };
        assert_ne!(
            Event::new(0, "", &cause).kind,
            Kind::Other,
            "{}",
            code.function
        );
    }
}
