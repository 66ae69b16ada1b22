//! Tests of the merge, the summary and the selection.

use super::*;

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
fn return_is_not_merged_with_a_reboot_before_its_outage() {
    let reboot = old(START_MS, Kind::HostReturned, "b", "rebooted");
    let mut returned = old(START_MS + 20_000, Kind::HostReturned, "b", "returned");
    returned.began_ms = Some(START_MS + 10_000);
    assert_eq!(merge([("b", &reboot), ("a", &returned)]).len(), 2);
    returned.began_ms = Some(START_MS - 10_000);
    assert_eq!(merge([("b", &reboot), ("a", &returned)]).len(), 1);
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
}
