//! Decides what is wrong with the way to one other host. Each host gets at most one verdict.
//!
//! A verdict names a cause only if the evidence shows it, such as a refused connection. After silence, it states the outcome.

use libnetwork::hosts::membership::TunnelTrouble;

use crate::findings::facts::TcpAnswer;

/// All that this host has seen of another one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub(super) gossip: Gossip,
    /// The gossip with it runs inside WireGuard, where no firewall can close a port.
    pub(super) is_tunnelled: bool,
    /// The answer of its gossip port, once that was probed.
    pub(super) tcp: Option<TcpAnswer>,
    /// It is up, but does not answer requests.
    pub(super) ignores_requests: bool,
    pub(super) trouble: Option<TunnelTrouble>,
    pub(super) probes: Probes,
    /// The two hosts refuse each other's messages, which has a finding of its own.
    pub(super) is_refused: bool,
    pub(super) is_drained: bool,
}

/// The state of a host's node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Gossip {
    /// It answers the datagrams of this host.
    Direct,
    /// It is up because other members reach it.
    Indirect,
    Down,
    /// It is down, and its node counts as having left, so it would answer no datagram anyway.
    Outside,
    /// It is down, and its address is not known.
    Lost,
    /// Only its tunnel address is known.
    Unknown,
}

/// The result of the probes to a host's containers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Probes {
    /// No network loses all probes.
    Pass,
    /// Only plain networks lose them.
    LostInVxlan,
    LostInWireGuard,
    /// An encrypted network loses them, and this host has no WireGuard key of the other.
    LackKey,
}

/// A fault of the way to a host. `peers` has the finding for each.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Verdict {
    Missing,
    Displaced,
    Stopped,
    Hangs,
    Down,
    Returning,
    UdpSilent,
    TcpSilent,
    Unreachable,
    IgnoresRequests,
    Tunnel(Tunnel),
}

/// The way in which a tunnel does not work.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Tunnel {
    /// The host answers only outside of it.
    Outside,
    Trouble(TunnelTrouble),
    VxlanSilent,
    WireGuardSilent,
    KeyMissing,
    /// WireGuard works, because it carries the gossip.
    ContainersSilent,
}

impl Verdict {
    /// Returns true if no agent is known to run on the host.
    pub(super) fn is_gone(self) -> bool {
        matches!(
            self,
            Self::Missing | Self::Stopped | Self::Hangs | Self::Down
        )
    }
}

/// Returns what is wrong with the way to a host, or `None` if nothing is.
pub(super) fn judge(evidence: &Evidence) -> Option<Verdict> {
    match evidence.gossip {
        _ if evidence.is_refused => None,
        Gossip::Direct | Gossip::Indirect | Gossip::Unknown => of_live(evidence),
        Gossip::Down | Gossip::Outside | Gossip::Lost if evidence.is_drained => None,
        Gossip::Lost => Some(Verdict::Missing),
        Gossip::Down | Gossip::Outside => Some(of_silent(evidence)),
    }
}

fn of_silent(evidence: &Evidence) -> Verdict {
    use TunnelTrouble::{AnswersAt, CallsFrom};
    let gets_no_datagrams = evidence.is_tunnelled || evidence.gossip == Gossip::Outside;
    match (evidence.tcp, evidence.trouble) {
        (Some(TcpAnswer::Displaced), _) => Verdict::Displaced,
        (_, Some(it @ (AnswersAt(_) | CallsFrom(_)))) => Verdict::Tunnel(Tunnel::Trouble(it)),
        (Some(TcpAnswer::AnswersOutside), _) => Verdict::Tunnel(Tunnel::Outside),
        (Some(TcpAnswer::Answers), _) if gets_no_datagrams => Verdict::Returning,
        (Some(TcpAnswer::Answers), _) => Verdict::UdpSilent,
        (Some(TcpAnswer::Refuses), _) => Verdict::Stopped,
        (Some(TcpAnswer::Hangs), _) => Verdict::Hangs,
        // A missing path proves nothing, because a host that is off has none either.
        (Some(TcpAnswer::Silent) | None, _) => Verdict::Down,
    }
}

fn of_live(evidence: &Evidence) -> Option<Verdict> {
    let is_tcp_silent = !evidence.is_tunnelled
        && matches!(evidence.tcp, Some(TcpAnswer::Refuses | TcpAnswer::Silent));
    if let Some(trouble) = evidence.trouble {
        return Some(Verdict::Tunnel(Tunnel::Trouble(trouble)));
    }
    match evidence.probes {
        _ if is_tcp_silent && evidence.gossip == Gossip::Indirect => Some(Verdict::Unreachable),
        Probes::LackKey => Some(Verdict::Tunnel(Tunnel::KeyMissing)),
        Probes::LostInWireGuard if evidence.is_tunnelled => {
            Some(Verdict::Tunnel(Tunnel::ContainersSilent))
        }
        Probes::LostInWireGuard => Some(Verdict::Tunnel(Tunnel::WireGuardSilent)),
        Probes::LostInVxlan => Some(Verdict::Tunnel(Tunnel::VxlanSilent)),
        Probes::Pass if is_tcp_silent => Some(Verdict::TcpSilent),
        Probes::Pass => (evidence.ignores_requests).then_some(Verdict::IgnoresRequests),
    }
}

#[cfg(test)]
mod tests {
    use super::Gossip::{Direct, Down, Indirect, Lost, Outside, Unknown};
    use super::Probes::{LackKey, LostInVxlan, LostInWireGuard, Pass};
    use super::TcpAnswer::{Answers, AnswersOutside, Displaced, Hangs, Refuses, Silent};
    use super::TunnelTrouble::{AnswersAt, CallsFrom, NeedsRelay, NoPath};
    use super::*;

    fn all() -> Vec<Evidence> {
        let ip = [192, 0, 2, 1].into();
        let answers = [Answers, AnswersOutside, Displaced, Hangs, Refuses, Silent].map(Some);
        let troubles = [
            NoPath(1),
            NeedsRelay,
            AnswersAt((ip, 1).into()),
            CallsFrom(ip),
        ]
        .map(Some);
        let mut all = Vec::new();
        for gossip in [Direct, Indirect, Down, Outside, Lost, Unknown] {
            for tcp in answers.into_iter().chain([None]) {
                for trouble in troubles.into_iter().chain([None]) {
                    for probes in [Pass, LostInVxlan, LostInWireGuard, LackKey] {
                        all.extend((0..16).map(|flags| Evidence {
                            gossip,
                            tcp,
                            trouble,
                            probes,
                            is_tunnelled: flags & 1 != 0,
                            ignores_requests: flags & 2 != 0,
                            is_refused: flags & 4 != 0,
                            is_drained: flags & 8 != 0,
                        }));
                    }
                }
            }
        }
        all
    }

    fn is_down(it: &Evidence) -> bool {
        [Down, Outside, Lost].contains(&it.gossip)
    }

    fn is_tcp_silent(it: &Evidence) -> bool {
        !it.is_tunnelled && [Some(Refuses), Some(Silent)].contains(&it.tcp)
    }

    #[test]
    fn host_has_a_verdict_if_and_only_if_something_fails_without_an_excuse() {
        assert_eq!(all().len(), 13_440);
        for it in all() {
            let has_losses = it.trouble.is_some() || it.probes != Pass;
            let fails = is_down(&it) || is_tcp_silent(&it) || has_losses || it.ignores_requests;
            let is_excused = it.is_refused || it.is_drained && is_down(&it);
            assert_eq!(judge(&it).is_some(), fails && !is_excused, "{it:?}");
        }
    }

    #[test]
    fn verdict_states_only_what_was_seen() {
        for (verdict, it) in all().into_iter().filter_map(|it| Some((judge(&it)?, it))) {
            let has_spoken = matches!(it.trouble, Some(AnswersAt(_) | CallsFrom(_)));
            let is_silent = is_down(&it) && !has_spoken;
            let is_seen = match verdict {
                Verdict::Missing => it.gossip == Lost,
                Verdict::Displaced => is_down(&it) && it.tcp == Some(Displaced),
                Verdict::Stopped => is_silent && it.tcp == Some(Refuses),
                Verdict::Hangs => is_silent && it.tcp == Some(Hangs),
                Verdict::Down => is_silent && it.tcp.is_none_or(|it| it == Silent),
                Verdict::Returning => is_down(&it) && it.tcp == Some(Answers),
                Verdict::Tunnel(Tunnel::Outside) => is_down(&it) && it.tcp == Some(AnswersOutside),
                Verdict::Tunnel(Tunnel::Trouble(seen)) => it.trouble == Some(seen) && !is_silent,
                Verdict::UdpSilent => {
                    it.gossip == Down && it.tcp == Some(Answers) && !it.is_tunnelled
                }
                Verdict::TcpSilent => is_tcp_silent(&it) && !is_down(&it) && it.gossip != Indirect,
                Verdict::Unreachable => is_tcp_silent(&it) && it.gossip == Indirect,
                Verdict::IgnoresRequests => {
                    it.ignores_requests && !is_down(&it) && !is_tcp_silent(&it)
                }
                Verdict::Tunnel(Tunnel::VxlanSilent) => it.probes == LostInVxlan && !is_down(&it),
                Verdict::Tunnel(Tunnel::WireGuardSilent) => {
                    it.probes == LostInWireGuard && !is_down(&it) && !it.is_tunnelled
                }
                Verdict::Tunnel(Tunnel::KeyMissing) => it.probes == LackKey && !is_down(&it),
                Verdict::Tunnel(Tunnel::ContainersSilent) => {
                    it.probes == LostInWireGuard && !is_down(&it) && it.is_tunnelled
                }
            };
            assert!(is_seen, "{verdict:?} for {it:?}");
        }
    }
}
