//! Keeps a host that gets too little CPU time from blaming others. It misses answers and records that have arrived in time.

use std::time::{Duration, Instant};

use super::codes;
use super::tracker::Cause;

/// Health score from which a node is starved. A single late timer leads to 1.
const SCORE_MIN: u32 = 2;

/// Time after which it has caught up.
const RECOVERY: Duration = Duration::from_secs(10);

/// The codes that follow from a missing answer, and the end of those that follow from a missing record.
const UNANSWERED: [&str; 9] = [
    "containers_unreachable",
    "gossip_port_blocked",
    "host_outside_tunnel",
    "large_packets_lost",
    "member_unreachable",
    "nat_closed_for_tunnels",
    "tunnel_blocked",
    "udp_blocked",
    "wireguard_blocked",
];
const UNRECORDED: &str = "_on_old_hosts";

/// The last time at which this node was starved, with its score.
#[derive(Debug, Default)]
pub(super) struct Starvation(Option<(Instant, u32)>);

impl Starvation {
    /// Replaces the causes that starvation can explain by its own one, which then waits no longer than they would.
    pub(super) fn explain(&mut self, score: u32, now: Instant, causes: &mut Vec<Cause>) {
        self.0.take_if(|(at, _)| now >= *at + RECOVERY);
        if score >= SCORE_MIN {
            self.0 = Some((now, score));
        }
        let Some((_, score)) = self.0 else {
            return;
        };
        let is_doubtful = |it: &mut Cause| {
            let code = it.coded.code.function;
            UNANSWERED.contains(&code) || code.ends_with(UNRECORDED)
        };
        let after = causes
            .extract_if(.., is_doubtful)
            .map(|it| it.coded.code.after)
            .min();
        if let Some(after) = after {
            let late = codes::node_late(score);
            causes.retain(|it| it.coded.code != late.code);
            causes.push(Cause::new("", late).after(after));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn starved_host_calls_no_other_one_old_or_blocked() {
        let (mut starvation, start) = (Starvation::default(), crate::findings::now());
        let mut found = |score, second| {
            let all = [
                codes::member_unreachable("n2", IpAddr::from([192, 0, 2, 2]), 7_946_u16),
                codes::encryption_on_old_hosts("n2"),
                codes::state_not_stored("full"),
            ];
            let mut causes = Vec::from(all.map(|it| Cause::new("", it)));
            starvation.explain(score, start + Duration::from_secs(second), &mut causes);
            Vec::from_iter(causes.iter().map(|it| it.coded.code.function))
        };
        let blamed = [
            "member_unreachable",
            "encryption_on_old_hosts",
            "state_not_stored",
        ];
        assert_eq!(found(1, 0), blamed);
        assert_eq!(found(3, 1), ["state_not_stored", "node_late"]);
        assert_eq!(found(0, 10), ["state_not_stored", "node_late"]);
        assert_eq!(found(0, 11), blamed);
    }

    #[test]
    fn all_its_codes_exist() {
        let all = codes::ALL.iter().chain(libnetwork::fault::codes::ALL);
        let all = Vec::from_iter(all.map(|it| it.function));
        assert!(UNANSWERED.iter().all(|it| all.contains(it)));
    }
}
