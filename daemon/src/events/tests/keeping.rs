//! Tests of the history and the file format.

use super::*;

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
    let budgets: usize = kinds()
        .into_iter()
        .map(crate::events::history::budget)
        .sum();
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
        prop_assert!(bytes <= crate::events::history::budget(flooded) + 3_000);
    }
}

proptest! {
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
