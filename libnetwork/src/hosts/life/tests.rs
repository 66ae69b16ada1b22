use std::time::Duration;

use super::*;
use crate::model::ipam::leases::tests::host;

fn at(number: u8) -> Option<SocketAddr> {
    Some(([192, 0, 2, number], 7_947).into())
}

/// Describes host `number`, which has joined at the address with its number.
fn facts(number: u8, state: Option<MemberState>, address: u8) -> Facts {
    let record = HostRecord::new(format!("h{number}"), "2".into(), Epoch(1));
    let profile = Profile {
        node: host(number.into()).name().clone(),
        name: Some(record.name.clone()),
        address: at(address),
        origin: at(number),
        version: record.version.clone(),
        capabilities: record.capabilities.clone(),
        expires_after: None,
    };
    Facts {
        member: state.map(|state| MemberStatus {
            id: host(number.into()),
            addr: at(address),
            state,
            is_removed: false,
            incarnation: None,
            epoch: Epoch(1),
            shortest_round_trip: None,
            round_trip: None,
            clock_ahead_ms: None,
        }),
        record: state.map(|_| Arc::new(record)),
        profile: Some((Arc::new(profile), LamportTime(1))),
        ..Facts::default()
    }
}

/// Returns the view of host 1, which has an address, of host 2.
fn lives(address: u8, other: Facts) -> Lives {
    let own = facts(1, Some(MemberState::Alive), address);
    Lives::new(
        host(1),
        [(host(1), own), (host(2), other)].into(),
        [].into(),
    )
}

/// Returns the first steps with their second.
fn first_steps(lives: &Lives, forwarding: &[NodeId]) -> Option<(u64, Vec<Step>)> {
    let (mut planner, forwarding) = (Planner::default(), forwarding.iter().cloned().collect());
    let plan = |it| {
        (
            it,
            planner.plan(lives, &forwarding, Duration::from_secs(it)),
        )
    };
    (0..2_000).map(plan).find(|(_, steps)| !steps.is_empty())
}

#[test]
fn host_is_down_with_its_version_until_it_is_removed() {
    let lives = lives(1, facts(2, None, 2));
    assert_eq!(Vec::from_iter(lives.down()), [(&host(2), at(2))]);
    assert_eq!(lives.hosts().require_fit(), Ok(()));
    assert_eq!(lives.members(Vec::new())[0].state, MemberState::Down);
    assert_eq!(first_steps(&lives, &[]), None);
}

#[test]
fn host_that_has_returned_to_others_is_down_until_it_answers_through_its_tunnel() {
    for (is_restored, expected) in [(true, Life::Down), (false, Life::Removed)] {
        let all = [(1, MemberState::Alive), (2, MemberState::Left)].map(|(number, state)| {
            let mut facts = facts(number, Some(state), number);
            facts.is_restored = is_restored;
            (host(number.into()), facts)
        });
        let lives = Lives::new(host(1), all.into(), [].into());
        assert_eq!(lives.of(&host(2)), Some(expected), "{is_restored}");
    }
}

#[test]
fn outage_is_stored_by_a_witness_and_counts_only_for_its_epoch() {
    let with = |state, epoch: Option<u64>| {
        let mut other = facts(2, state, 2);
        other.outage = epoch.map(|it| Outage {
            epoch: Epoch(it),
            since: 7,
        });
        let lives = lives(1, other);
        let since = lives.outages().next().map(|it| it.1);
        (since, first_steps(&lives, &[]).map(|it| it.1))
    };
    let (down, up) = (Some(MemberState::Down), Some(MemberState::Alive));
    let begin = Step::BeginOutage(host(2), Epoch(1), Duration::from_secs(5));
    assert_eq!(with(down, None), (None, Some(vec![begin.clone()])));
    assert_eq!(with(down, Some(0)), (None, Some(vec![begin])));
    assert_eq!(with(down, Some(1)), (Some(7), None));
    assert_eq!(with(None, Some(1)), (Some(7), None));
    assert_eq!(with(None, None), (None, None));
    assert_eq!(
        with(up, Some(1)),
        (None, Some(vec![Step::EndOutage(host(2))]))
    );
}

#[test]
fn version_of_a_host_without_records_is_unknown() {
    let hosts = lives(1, Facts::default()).hosts();
    assert_eq!(hosts.iter().last().unwrap().version, "unknown");
    assert!(hosts.require_fit().is_err_and(|it| it.outdated.is_empty()));
}

#[test]
fn version_that_a_stored_profile_has_guessed_is_neither_shown_nor_overwritten() {
    for state in [None, Some(MemberState::Alive)] {
        let mut other = facts(2, state, 2);
        other.record = None;
        let profile = Arc::make_mut(&mut other.profile.as_mut().unwrap().0);
        profile.name = None;
        profile.version = "86a5d80".to_owned();
        profile.capabilities = Capabilities::default();
        let lives = lives(1, other);
        let hosts = lives.hosts();
        let host = hosts.iter().last().unwrap();
        assert!(host.version == "unknown" && !host.is_outdated(), "{host:?}");
        assert_eq!(first_steps(&lives, &[]), None);
    }
}

#[test]
fn only_a_new_host_replaces_the_one_at_its_address() {
    for state in [None, Some(MemberState::Down), Some(MemberState::Left)] {
        assert_eq!(
            lives(1, facts(2, state, 1)).of(&host(2)),
            Some(Life::Replaced)
        );
        assert_eq!(lives(2, facts(2, state, 2)).of(&host(2)), Some(Life::Down));
    }
}

#[test]
fn host_stays_after_the_member_that_took_its_address_has_moved_on() {
    let mut other = facts(2, Some(MemberState::Left), 2);
    other.member.as_mut().unwrap().is_removed = true;
    assert_eq!(lives(3, other).of(&host(2)), Some(Life::Down));
}

#[test]
fn member_that_returns_to_its_first_address_replaces_nobody() {
    let mut own = facts(1, Some(MemberState::Alive), 3);
    own.member.as_mut().unwrap().addr = at(1);
    for _ in 0..2 {
        let all = [(host(1), own.clone()), (host(2), facts(2, None, 1))];
        let lives = Lives::new(host(1), all.into(), [].into());
        assert_eq!(lives.of(&host(2)), Some(Life::Down));
        if let Some(new) = lives.wanted_profile(&host(1), &own) {
            own.profile = Some((Arc::new(new), LamportTime(2)));
        }
    }
}

#[test]
fn host_that_answers_is_a_member_unless_it_is_revoked() {
    let mut other = facts(2, Some(MemberState::Alive), 2);
    other.end = Some(End::Removed);
    let restored = Some((10, vec![Step::Restore(host(2))]));
    assert_eq!(first_steps(&lives(1, other.clone()), &[]), restored);
    other.is_revoked = true;
    assert!(lives(1, other.clone()).has_ended(&host(2)));
    assert_eq!(first_steps(&lives(1, other), &[]), None);
}

#[test]
fn ephemeral_host_expires_unless_its_containers_answer() {
    let mut other = facts(2, Some(MemberState::Down), 2);
    Arc::make_mut(&mut other.profile.as_mut().unwrap().0).expires_after = Some(600);
    other.outage = Some(Outage {
        epoch: other
            .member
            .as_ref()
            .unwrap()
            .epoch
            .max(other.record.as_ref().unwrap().epoch),
        since: 1,
    });
    let (lives, time) = (lives(1, other), Some(LamportTime(1)));
    let expired = Step::End(host(2), End::Expired { address: at(2) }, time);
    assert_eq!(first_steps(&lives, &[]), Some((600, vec![expired])));
    let (second, steps) = first_steps(&lives, &[host(2)]).unwrap();
    assert!(second == 200 && matches!(steps[..], [Step::Describe(..)]));
    // A host that was suspended has not seen the other one down.
    let mut planner = Planner::default();
    for second in [0, 3_600] {
        assert_eq!(
            planner.plan(&lives, &[].into(), Duration::from_secs(second)),
            []
        );
    }
}

#[test]
fn end_of_a_later_version_is_a_removal() {
    let end: End = serde_json::from_str(r#"{"cause":"other","more":1}"#).unwrap();
    assert_eq!(end, End::Removed);
}
