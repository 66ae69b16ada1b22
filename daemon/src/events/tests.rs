//! Tests of the parts that decide: the recorder, the history, the file format and the merge.

mod truth;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;

use super::clock::{Clock, Correction, Reading};
use super::codes;
use super::file::{self, APPENDED_MAX, BYTES_MAX};
use super::history::History;
use super::merge::merge;
use super::recorder::{Known, Now, Recorder, STOPPED};
use super::summary::summarize;
use super::view::{
    Container, Definition, End, FindingView, Host, HostView, Outage, Readiness, View,
};
use super::{Excerpt, list};
use crate::api::events::{Event, EventKind as Kind, Repeats, Selection};
use crate::findings::codes as findings;
use crate::text::messages::Message;
use crate::text::messages::templates::with_both;

const START_MS: u64 = 1_799_020_800_000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const TOKEN: &str = include_str!("../../../testkit/released/tests/9dcd6c27/token.txt");

const KINDS: &str = "host-joined host-down host-returned host-left host-removed host-address host-release finding-began \
    finding-ended service-unready service-ready network-created network-changed network-removed service-created service-changed \
    service-removed key-rotated invitation-issued invitation-used grant-given grant-ended other host-containers \
    container-ready container-unready";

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
fn finding_about_another_host_is_an_event_of_that_host() {
    let mut agent = Agent::new();
    let about = Some([192, 0, 2, 2].into());
    agent.view.hosts.get_mut("host2").unwrap().host.address = about;
    let message = Message::from(&findings::member_flapping("host2", 3));
    let words = r#""host2" was declared down 3 times within five minutes and came back"#;
    agent.view.findings = [(
        "a".to_owned(),
        FindingView {
            about,
            message,
            ..finding()
        },
    )]
    .into();
    assert_eq!(agent.run(9), [format!("100 host2 found by host1: {words}")]);
    agent.view.findings.clear();
    assert_eq!(
        agent.run(9),
        [format!("109 host2 ended after 9 s: {words}")]
    );
}

#[test]
fn duration_of_a_finding_is_the_time_between_its_lines() {
    let seen = [("a", 0, 55), ("b", 5, 45)].map(|(by, from, to)| {
        let began = old(START_MS + from * 1_000, Kind::FindingBegan, "s", "found: x");
        let text = format!("ended after {} s: x", to - from);
        let mut ended = old(START_MS + to * 1_000, Kind::FindingEnded, "s", &text);
        ended.began_ms = Some(began.time_ms);
        (by, [began, ended])
    });
    let all = seen
        .iter()
        .flat_map(|(by, all)| all.iter().map(|it| (*by, it)));
    let story = Vec::from_iter(merge(all).iter().map(told));
    assert_eq!(story, ["0 - found: x", "45 - ended after 45 s: x"]);
}

#[test]
fn finding_ends_with_its_last_reporter() {
    let began = old(START_MS, Kind::FindingBegan, "port", "found");
    let mut ended = old(START_MS + HOUR_MS, Kind::FindingEnded, "port", "ended");
    ended.began_ms = Some(START_MS);
    let excerpt = |events: &[&Event], ongoing: &[&Event]| Excerpt {
        events: events.iter().copied().cloned().collect(),
        ongoing: ongoing.iter().copied().cloned().collect(),
        problem: None,
    };
    let [over, lasts] = [
        excerpt(&[&began, &ended], &[]),
        excerpt(&[&began], &[&began]),
    ];
    let count = |other| {
        list(&[("a", &over), ("b", other)], &Selection::default(), (0, 0))
            .0
            .len()
    };
    assert_eq!([count(&over), count(&lasts)], [2, 1]);
}

#[test]
fn selection_has_a_period_a_host_and_a_service() {
    let at = |second: u64, kind, text: &str| old(START_MS + second * 1_000, kind, "s", text);
    let mut command = at(3, Kind::HostRemoved, "removed b").on("1", "a");
    command.is_command = true;
    let events = vec![
        at(0, Kind::ServiceCreated, "created service web in app").on("2", "b"),
        at(
            1,
            Kind::FindingBegan,
            r#"found: service web2 has the label "service web ""#,
        ),
        at(
            2,
            Kind::ServiceUnready,
            "service web in app has no ready container",
        ),
        at(3, Kind::HostRemoved, "was removed").on("2", "b"),
        command,
    ];
    let excerpt = Excerpt {
        events,
        ..Excerpt::default()
    };
    let seconds = |change: &dyn Fn(&mut Selection)| {
        let mut selection = Selection::default();
        change(&mut selection);
        let (events, _) = list(&[("1", &excerpt)], &selection, (0, 0));
        Vec::from_iter(events.iter().map(|it| (it.time_ms - START_MS) / 1_000))
    };
    assert_eq!(seconds(&|it| it.until_ms = Some(START_MS + 1_000)), [0, 1]);
    assert_eq!(seconds(&|it| it.host = Some("b".to_owned())), [0, 3]);
    assert_eq!(seconds(&|it| it.service = Some("web".to_owned())), [0, 2]);
    assert_eq!(seconds(&|it| it.host = Some("B".to_owned())), [0, 3]);
    assert_eq!(seconds(&|it| it.service = Some("Web".to_owned())), [0, 2]);
}

#[test]
fn merges_and_filters_do_not_depend_on_the_templates() {
    let record = |me: &str, lag: u64| {
        let mut agent = Agent::new();
        agent.view.me = me.to_owned();
        agent.run(lag);
        for round in 0..8 {
            agent.take_down("host2");
            agent
                .view
                .readiness
                .insert("web".to_owned(), Readiness::Unready);
            let message = Message::from(&findings::service_without_network("web", "app", ""));
            agent.view.findings.insert(
                "f".to_owned(),
                FindingView {
                    message,
                    ..finding()
                },
            );
            agent.run(40);
            agent.view = View {
                me: me.to_owned(),
                ..cluster()
            };
            agent.view.definitions.get_mut("web").unwrap().settings =
                [(format!("s{}", round % 2), String::new())].into();
            agent.run(200);
        }
        Excerpt {
            events: agent.events.into_iter().map(Event::written).collect(),
            ..Excerpt::default()
        }
    };
    let lists = with_both(|| {
        let [one, three] = [record("host1", 1), record("host3", 3)];
        [
            (None, None),
            (Some("host2"), None),
            (None, Some("web")),
            (None, Some("db")),
        ]
        .map(|(host, service)| {
            let [host, service] = [host, service].map(|it| it.map(str::to_owned));
            let selection = Selection {
                host,
                service,
                ..Selection::default()
            };
            let (events, _) = list(&[("host1", &one), ("host3", &three)], &selection, (0, 0));
            Vec::from_iter(events.into_iter().map(|it| {
                (
                    it.time_ms,
                    it.kind,
                    it.host,
                    it.began_ms,
                    it.repeats,
                    it.witnesses,
                )
            }))
        })
    });
    assert!(lists[1].iter().all(|it| it.5 == 2) && lists[1][0].4.is_some());
    assert!(lists[2].iter().any(|it| it.1 == Kind::FindingEnded) && lists[3].is_empty());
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

#[test]
fn host_records_its_own_stop_and_the_list_has_it_unless_another_host_has_seen_it() {
    let mut agent = Agent::new();
    for (seconds, count) in [(3, 0), (60, 2)] {
        agent
            .recorder
            .known
            .insert(STOPPED.to_owned(), Known::Value(String::new()));
        agent.restart(seconds);
        assert_eq!(agent.run(10).len(), count);
    }
    let own = agent.events[1..].iter().map(|it| ("host1", it));
    let story = [
        "113 host1 stopped its agent",
        "173 host1 started its agent again after 60 s",
    ];
    assert_eq!(Vec::from_iter(merge(own.clone()).iter().map(told)), story);
    let seen = old(START_MS + 114_000, Kind::HostDown, "host1", "went down").on("host1", "host1");
    assert_eq!(
        Vec::from_iter(merge(own.chain([("host2", &seen)])).iter().map(told)),
        ["114 host1 went down"]
    );
}

#[test]
fn host_that_was_cut_off_does_not_report_the_others_as_down() {
    let outage = |about: &str| {
        let down = old(START_MS, Kind::HostDown, about, "went down");
        let mut up = old(START_MS + HOUR_MS, Kind::HostReturned, about, "returned");
        up.began_ms = Some(START_MS);
        [down, up].map(|it| it.on(about, about))
    };
    let seen = [("a", "c"), ("b", "c"), ("c", "a"), ("c", "b")].map(|(by, it)| (by, outage(it)));
    // The list stays the same when a witness is removed.
    for removed in ["none", "b"] {
        let seen = seen.iter().filter(|(by, _)| *by != removed);
        let merged = merge(seen.flat_map(|(by, all)| all.iter().map(|it| (*by, it))));
        let story = Vec::from_iter(merged.iter().map(told));
        assert_eq!(story, ["0 c went down", "3600 c returned"]);
    }
    let mut ready = old(START_MS + HOUR_MS, Kind::ServiceReady, "web", "is ready");
    ready.began_ms = Some(START_MS);
    let all = seen
        .iter()
        .flat_map(|(by, all)| all.iter().map(|it| (*by, it)));
    let story = Vec::from_iter(merge(all.chain([("c", &ready)])).iter().map(told));
    assert_eq!(story, ["0 c went down", "3600 c returned"]);
}

#[test]
fn summary_joins_only_outages_that_are_alike_and_over() {
    let mut agent = Agent::new();
    for seconds in [11, 12, 14, 11, 11, 12, 13, 11, 150, 11] {
        agent.view = cluster();
        agent.run(20);
        agent.take_down("host2");
        agent.run(seconds);
    }
    let lines = summarize(agent.events[1..].to_vec());
    let story = [
        ("120 host2 went down; it last listed db", Some(7)),
        ("131 host2 returned after 11 s to 14 s", Some(7)),
        ("344 host2 went down; it last listed db", None),
        ("355 host2 returned after 11 s", None),
        ("375 host2 went down; it last listed db", None),
        ("525 host2 returned after 2 min", None),
        ("545 host2 went down; it last listed db", None),
    ];
    let told = lines
        .iter()
        .map(|it| (told(it), it.repeats.map(|it| it.count)));
    assert_eq!(
        Vec::from_iter(told),
        story.map(|it| (it.0.to_owned(), it.1))
    );
    assert_eq!(
        lines[0].spans_ms[1],
        [START_MS + 151_000, START_MS + 163_000]
    );
}

#[test]
fn summary_of_the_last_release_claims_no_duration_for_its_last_event() {
    let mut summary = old(START_MS, Kind::HostReturned, "b", "returned after 11 s");
    summary.repeats = Some(Repeats {
        count: 4,
        last_ms: START_MS + 400_000,
    });
    let story = [
        "0 - returned after 11 s",
        "400 - returned (the last of 4 times)",
    ];
    assert_eq!(
        Vec::from_iter(merge([("a", &summary)]).iter().map(told)),
        story
    );
}

#[test]
fn outage_is_not_kept_longer_than_its_end() {
    let mut history = History::default();
    history.add(old(START_MS, Kind::HostDown, "old", "went down"));
    history.add(old(START_MS, Kind::HostReturned, "old", "returned"));
    for at in 0..200 {
        history.add(old(
            START_MS,
            Kind::HostReturned,
            &at.to_string(),
            &"x".repeat(900),
        ));
    }
    assert!(history.iter().all(|(_, it)| it.text.starts_with('x')));
}

#[test]
fn return_is_not_merged_with_a_reboot_before_its_outage() {
    let reboot = old(START_MS, Kind::HostReturned, "b", "rebooted");
    let mut returned = old(START_MS + 20_000, Kind::HostReturned, "b", "returned");
    returned.began_ms = Some(START_MS + 10_000);
    assert_eq!(merge([("b", &reboot), ("a", &returned)]).len(), 2);
    returned.began_ms = Some(START_MS - 10_000);
    assert_eq!(merge([("b", &reboot), ("a", &returned)]).len(), 1);
}

#[test]
fn flapping_finding_displaces_no_other_finding() {
    let mut history = History::default();
    let text = "x".repeat(400);
    history.add(old(START_MS, Kind::FindingBegan, "rare", &text));
    for minute in 0..24 * 60 {
        history.add(old(
            START_MS + minute * 60_000,
            Kind::FindingBegan,
            "flaps",
            &text,
        ));
    }
    let kept = Vec::from_iter(history.iter().map(|(_, it)| it));
    assert!(kept.len() < 24 * 60, "the budget is reached");
    assert_eq!(kept[0].time_ms, START_MS);
}

#[test]
fn full_budgets_and_facts_fit_the_file() {
    let budgets: usize = kinds().into_iter().map(super::history::budget).sum();
    assert!(budgets + file::FACTS_MAX + APPENDED_MAX + 1_000 <= BYTES_MAX);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// Twenty hosts reboot every week and get two upgrades. Each day has 10 findings, 15 deployments and 2 other changes.
    #[test]
    fn thirty_days_of_an_ordinary_cluster_are_kept(seeds in prop::collection::vec(any::<u64>(), 64)) {
        let ordinary = [
            (Kind::HostDown, 90, 300), (Kind::HostReturned, 90, 25), (Kind::HostRelease, 40, 70),
            (Kind::FindingBegan, 300, 250), (Kind::FindingEnded, 300, 260),
            (Kind::ServiceUnready, 450, 60), (Kind::ServiceReady, 450, 70),
            (Kind::ServiceCreated, 300, 45), (Kind::ServiceRemoved, 300, 45), (Kind::NetworkChanged, 60, 45),
        ];
        let mut events = Vec::new();
        for (kind, count, length) in ordinary {
            for (at, seed) in seeds.iter().cycle().take(count).enumerate() {
                let time = START_MS + seed.wrapping_mul(at as u64 * 2 + 1) % (30 * DAY_MS);
                let mut event = old(time, kind, &(at % 20).to_string(), &"x".repeat(length));
                event.began_ms = Some(time).filter(|_| matches!(kind, Kind::HostReturned | Kind::FindingEnded | Kind::ServiceReady));
                let has_host = !matches!(kind, Kind::ServiceUnready | Kind::ServiceReady);
                events.push(if has_host { event.on("0123456789ab", "web-server-12") } else { event });
            }
        }
        events.sort_by_key(|it| it.time_ms);
        let mut history = History::default();
        events.iter().for_each(|it| drop(history.add(it.clone())));
        let (text, _) = file::whole("tag", &history, &Agent::new().recorder.known, START_MS);
        prop_assert!(text.len() + APPENDED_MAX <= BYTES_MAX);
        let kept = file::parse(text.as_bytes(), "tag").history.iter().count();
        prop_assert_eq!(kept, events.len());
    }

    #[test]
    fn flood_displaces_no_other_kind(flooded in prop::sample::select(kinds()), subjects in 1..900_u64, step_ms in 1..HOUR_MS) {
        let mut history = History::default();
        let others = Vec::from_iter(kinds().into_iter().filter(|it| *it != flooded).map(|it| old(START_MS, it, "a", "rare")));
        others.iter().for_each(|it| drop(history.add(it.clone())));
        let text = "x".repeat(1_500);
        for at in 0..400 {
            history.add(old(START_MS + at * step_ms, flooded, &(at % subjects).to_string(), &text));
        }
        let kept = history.iter().map(|(_, it)| it.clone()).filter(|it| it.kind != flooded);
        let mut others = others;
        others.sort_by_key(|it| it.kind);
        prop_assert_eq!(Vec::from_iter(kept), others);
        let bytes = file::whole("tag", &history, &BTreeMap::new(), 0).0.len();
        prop_assert!(bytes <= super::history::budget(flooded) + 3_000);
    }
}

proptest! {
    /// Each host sees an event up to 5 s late, or finds it after a stop. One of them sees all. The clocks differ by up to 0.5 s.
    #[test]
    fn merge_shows_each_event_once(
        truth in prop::collection::vec((0..3_u8, 1..200_000_u64, prop::collection::vec(prop::option::of(0..5_500_u64), 4)), 0..20),
    ) {
        let mut time = START_MS;
        let mut seen = Vec::new();
        let mut expected = Vec::new();
        for (subject, pause, delays) in truth {
            time += pause;
            let event = old(time, Kind::NetworkChanged, &subject.to_string(), "changed");
            for (host, delay) in ["b", "c", "d", "e"].into_iter().zip(delays) {
                let mut late = event.clone();
                late.time_ms += delay.unwrap_or(HOUR_MS);
                seen.push((host, late.not_before(delay.is_none().then_some(time - HOUR_MS))));
            }
            expected.push((time, event.subject.clone(), None));
            seen.push(("a", event));
        }
        let merged = merge(seen.iter().map(|(host, it)| (*host, it)));
        prop_assert_eq!(Vec::from_iter(merged.into_iter().map(|it| (it.time_ms, it.subject, it.earliest_ms))), expected);
    }

    /// A damaged file yields only events that were written, and either all facts or none.
    #[test]
    fn damage_costs_only_events(at in any::<prop::sample::Index>(), length in 1..300_usize, is_cut in any::<bool>()) {
        let known = Agent::new().recorder.known;
        let mut history = History::default();
        let events = Vec::from_iter(kinds().into_iter().map(|it| history.add(old(START_MS, it, "a", "text")).1));
        let mut bytes = file::whole("tag", &history, &known, START_MS).0.into_bytes();
        prop_assert_eq!(&file::parse(&bytes, "tag").known, &known);
        prop_assert_eq!(file::parse(&bytes, "other").history.iter().count(), 0);
        let from = at.index(bytes.len() - 1);
        match is_cut {
            true => bytes.truncate(from),
            false => bytes.iter_mut().skip(from).take(length).for_each(|it| *it = 0),
        }
        let contents = file::parse(&bytes, "tag");
        prop_assert!(contents.known.is_empty());
        prop_assert!(contents.history.iter().all(|(_, it)| events.contains(it)));
        prop_assert!(is_cut || contents.history.iter().count() + 6 >= events.len());
    }
}

/// The recorder of host1, which gets a view every second. host3 is the author of all changes.
struct Agent {
    recorder: Recorder,
    view: View,
    now: Now,
    /// All that it has recorded.
    events: Vec<Event>,
}

impl Agent {
    /// Returns an agent that has run for 100 s.
    fn new() -> Self {
        let mut agent = Self {
            recorder: Recorder::new(BTreeMap::new(), None),
            view: cluster(),
            events: Vec::new(),
            now: Now {
                unix_ms: START_MS,
                uptime: Duration::ZERO,
            },
        };
        agent.run(100);
        assert!(matches!(&agent.events[..], [it] if it.kind == Kind::HostJoined));
        agent
    }

    /// Returns the events of some seconds. Requires that the recorder names each fact that it changes.
    fn run(&mut self, seconds: u64) -> Vec<String> {
        let mut story = Vec::new();
        for second in 0..seconds {
            if second == 0 || self.recorder.is_waiting() {
                let before = self.recorder.known.clone();
                let author = |_: &str, _: &Definition| Some("host3".to_owned());
                let outcome = self.recorder.observe(&self.view, self.now, &author);
                let after = &self.recorder.known;
                let keys = before.keys().chain(after.keys());
                let changed = keys.filter(|it| before.get(*it) != after.get(*it));
                assert_eq!(outcome.changed, BTreeSet::from_iter(changed.cloned()));
                story.extend(outcome.events.iter().map(told));
                self.events.extend(outcome.events);
            }
            self.now.unix_ms += 1_000;
            self.now.uptime += Duration::from_secs(1);
        }
        story
    }

    /// Stops for some seconds, and continues from the file.
    fn restart(&mut self, seconds: u64) {
        let (text, _) = file::whole(
            "tag",
            &History::default(),
            &self.recorder.known,
            self.now.unix_ms,
        );
        let contents = file::parse(text.as_bytes(), "tag");
        self.recorder = Recorder::new(contents.known, contents.time_ms);
        self.now.unix_ms += seconds * 1_000;
        self.now.uptime = Duration::ZERO;
    }

    fn take_down(&mut self, name: &str) {
        self.view.hosts.get_mut(name).unwrap().outage = Some(Outage {
            containers: "db".to_owned(),
            ..Outage::default()
        });
    }
}

fn cluster() -> View {
    let web = Definition {
        name: "web".to_owned(),
        network: Some("app".to_owned()),
        ..Definition::default()
    };
    View {
        me: "host1".to_owned(),
        hosts: ["host1", "host2", "host3"]
            .map(|it| (it.to_owned(), host(it)))
            .into(),
        definitions: [("web".to_owned(), web)].into(),
        readiness: [("web".to_owned(), Readiness::Ready)].into(),
        ..View::default()
    }
}

fn host(name: &str) -> HostView {
    HostView {
        host: Host {
            node: name.to_owned(),
            name: name.to_owned(),
            address: None,
            release: "1".to_owned(),
        },
        is_described: true,
        outage: None,
    }
}

/// Returns an event as release 0.1.7 has stored it.
fn old(time_ms: u64, kind: Kind, subject: &str, text: &str) -> Event {
    Event {
        time_ms,
        kind,
        subject: super::event::fingerprint(subject),
        text: text.to_owned(),
        ..Event::default()
    }
}

fn finding() -> FindingView {
    FindingView {
        message: Message::from(&findings::data_path_stopped()),
        ..FindingView::default()
    }
}

fn kinds() -> Vec<Kind> {
    let names = KINDS.split(' ');
    names
        .map(|it| serde_json::from_value(it.into()).unwrap())
        .collect()
}

/// Returns the seconds since the start, the host and the text of an event.
fn told(event: &Event) -> String {
    let seconds = |ms: u64| ms.wrapping_sub(START_MS).cast_signed() / 1_000;
    let earliest = event.earliest_ms.map(|it| format!("{}..", seconds(it)));
    let host = event.host.as_deref().unwrap_or("-");
    format!(
        "{}{} {host} {}",
        earliest.unwrap_or_default(),
        seconds(event.time_ms),
        event.clone().written().text
    )
}
