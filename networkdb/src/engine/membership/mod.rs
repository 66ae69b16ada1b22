//! Failure detector: an adapter around the SWIM implementation `foca`. No file outside this folder uses `foca`.
//!
//! A [`Member`] is the tag of a node (a hash of its key) and its epoch (the number of the last record that it signed
//! about itself). For each tag, `foca` keeps the member with the highest epoch. The epoch rises when a node that was
//! declared down returns.
//!
//! The caller reads a packet ([`Packet`]), removes the updates that it does not believe, and then lets the failure
//! detector handle the packet.
//!
//! Timing follows the size of the cluster. In a cluster of n members, with n above ten, the suspicion time is
//! multiplied by log10(n). HashiCorp's memberlist transmits an update 4 ceil(log10(n+1)) times. We add four
//! transmissions to that number, because `foca` has no push-pull sync that would repair a lost update.
//!
//! Relies on: the driver delivers all timers, late ones included. Implements `docs/internals/protocol.md`, section "Members".

use std::collections::{BTreeMap, VecDeque};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::{Duration, Instant};

use bytes::Bytes;
use foca::{Foca, Identity, NoCustomBroadcast, Notification, PeriodicParams, State};
use rand::rngs::StdRng;

use crate::config::CheckedConfig;
use crate::id::{Epoch, NodeTag};
use crate::wire::frame::DATAGRAM_OVERHEAD;

mod codec;

#[cfg(feature = "simulation")]
pub use codec::forged_packet;
use codec::{Codec, MEMBER_BYTES, RECEIVER_BYTES, put_member};
pub(crate) use codec::{Packet, Turn, ping_number};

/// A member of the cluster as the failure detector knows it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Member {
    /// Tag of the node.
    pub tag: NodeTag,
    /// Epoch of the node.
    pub epoch: Epoch,
}

impl Identity for Member {
    type Addr = NodeTag;

    fn renew(&self) -> Option<Self> {
        let epoch = Epoch::after(self.epoch, Duration::ZERO);
        Some(Self { epoch, ..*self })
    }

    fn addr(&self) -> NodeTag {
        self.tag
    }

    fn win_addr_conflict(&self, adversary: &Self) -> bool {
        self.epoch > adversary.epoch
    }
}

/// An instruction or a finding of the failure detector.
#[derive(Debug)]
pub(crate) enum SwimOutput {
    /// Send a packet.
    Send(Member, Bytes),
    /// Return the timer after some time.
    Timer(Duration, SwimTimer),
    /// The member is down.
    Down(Member),
}

/// A timer of the failure detector.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct SwimTimer(foca::Timer<Member>);

/// Kind of a timer of the failure detector. A new timer replaces the pending timer in the same slot.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum SwimSlot {
    Probe,
    IndirectProbe,
    Announce,
    AnnounceToDown,
    Gossip,
    /// Forget a member that is down. `foca` sets this timer for `node_reap_interval` each time that the member fails.
    Forget(NodeTag),
}

impl SwimTimer {
    /// Returns the slot of the timer. A suspicion timeout has no slot. In a slot, the timeout of the next failed probe
    /// would replace it, and the suspect would be declared down later or never. Suspicion timeouts still cannot pile
    /// up, because at most one is set in each probe period.
    pub(crate) fn slot(&self) -> Option<SwimSlot> {
        match &self.0 {
            foca::Timer::ProbeRandomMember(_) => Some(SwimSlot::Probe),
            foca::Timer::SendIndirectProbe { .. } => Some(SwimSlot::IndirectProbe),
            foca::Timer::PeriodicAnnounce(_) => Some(SwimSlot::Announce),
            foca::Timer::PeriodicAnnounceDown(_) => Some(SwimSlot::AnnounceToDown),
            foca::Timer::PeriodicGossip(_) => Some(SwimSlot::Gossip),
            foca::Timer::RemoveDown(member) => Some(SwimSlot::Forget(member.tag)),
            foca::Timer::ChangeSuspectToDown { .. } => None,
        }
    }

    /// Returns true if the timer begins the next probe. There is one in each probe period.
    pub(crate) fn is_probe(&self) -> bool {
        matches!(self.0, foca::Timer::ProbeRandomMember(_))
    }

    /// Returns the suspect if this is a suspicion timeout. When the timer fires, the suspect is declared down, unless
    /// it has refuted the suspicion.
    pub(crate) fn suspect(&self) -> Option<Member> {
        if let foca::Timer::ChangeSuspectToDown { member_id, .. } = &self.0 {
            return Some(*member_id);
        }
        None
    }
}

/// Details that the failure detector knows of a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Detected {
    pub incarnation: u16,
    pub is_suspect: bool,
}

/// Error of the failure detector.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct SwimError(foca::Error);

/// Collects the outputs of `foca` in order.
#[derive(Debug, Default)]
struct Runtime(VecDeque<SwimOutput>);

impl foca::Runtime<Member> for Runtime {
    fn notify(&mut self, notification: Notification<'_, Member>) {
        match notification {
            Notification::MemberDown(member) => self.0.push_back(SwimOutput::Down(*member)),
            // Ignore these notifications. The cluster state itself adds the members, so it already knows when one comes
            // up.
            Notification::MemberUp(_)
            | Notification::Rename(..)
            | Notification::Active
            | Notification::Idle
            | Notification::Defunct
            | Notification::Rejoin(_) => {}
        }
    }

    fn send_to(&mut self, to: Member, data: &[u8]) {
        let packet = [&to.as_receiver(), &data[MEMBER_BYTES..]].concat().into();
        self.0.push_back(SwimOutput::Send(to, packet));
    }

    fn submit_after(&mut self, event: foca::Timer<Member>, after: Duration) {
        self.0.push_back(SwimOutput::Timer(after, SwimTimer(event)));
    }
}

/// The failure detector of one node.
pub(crate) struct Membership {
    foca: Foca<Member, Codec, StdRng, NoCustomBroadcast>,
    runtime: Runtime,
    config: CheckedConfig,
    sized_for: usize,
    /// The gossip timer while it is suspended, together with the time of the last round of gossip. The timer is
    /// suspended while there is nothing to send.
    parked: Option<(SwimTimer, Instant)>,
}

impl std::fmt::Debug for Membership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Membership")
            .field("me", self.foca.identity())
            .field("members", &self.foca.num_members())
            .finish_non_exhaustive()
    }
}

impl Membership {
    pub(crate) fn new(me: Member, config: CheckedConfig, rng: StdRng) -> Self {
        let foca = Foca::new(me, foca_config(&config, 1), rng, Codec);
        Self {
            foca,
            runtime: Runtime::default(),
            config,
            sized_for: 1,
            parked: None,
        }
    }

    /// Returns this node as others know it. Its epoch rises after it was declared down.
    pub(crate) fn me(&self) -> Member {
        *self.foca.identity()
    }

    /// Decodes a packet. Returns `None` if it is addressed to another node.
    pub(crate) fn read(&self, packet: &[u8]) -> Result<Option<Packet>, SwimError> {
        let malformed = || SwimError(foca::Error::MalformedPacket);
        let parts = packet.split_first_chunk::<RECEIVER_BYTES>();
        let (receiver, rest) = parts.ok_or_else(malformed)?;
        let Some(me) = self.called(*receiver) else {
            return Ok(None);
        };
        let mut bytes = Vec::with_capacity(MEMBER_BYTES + rest.len());
        put_member(me, &mut bytes);
        bytes.extend_from_slice(rest);
        Packet::decode(&bytes).map(Some).map_err(|_| malformed())
    }

    /// Handles a packet.
    pub(crate) fn handle_packet(&mut self, packet: &Packet) -> Result<(), SwimError> {
        let packet = packet.encode().expect("it was decoded before");
        let result = self.foca.handle_data(&packet, &mut self.runtime);
        let connected = self.connect();
        self.resize();
        result.and(connected).map_err(SwimError)
    }

    /// Restarts the probes after this node has changed its epoch. On such a change `foca` stops its timers, and by
    /// itself restarts them only when a packet of a live member arrives. No such packet arrives if all members have
    /// forgotten this node. Applying an empty list of updates also makes `foca` restart the timers.
    fn connect(&mut self) -> Result<(), foca::Error> {
        let nothing = std::iter::empty();
        self.foca.apply_many(nothing, false, &mut self.runtime)
    }

    pub(crate) fn handle_timer(&mut self, timer: SwimTimer) -> Result<(), SwimError> {
        let suspect = timer.suspect();
        let earlier = self.runtime.0.len();
        let result = self.foca.handle_timer(timer.0, &mut self.runtime);
        if suspect.is_some_and(|suspect| !self.has_declared_down(suspect)) {
            // Drop the outgoing "you are down" notices, because `foca` sends one to a suspect even if the suspect has
            // refuted the suspicion.
            let mut outputs = self.runtime.0.split_off(earlier);
            outputs.retain(|output| !matches!(output, SwimOutput::Send(..)));
            self.runtime.0.append(&mut outputs);
        }
        self.resize();
        result.map_err(SwimError)
    }

    /// Contacts a member that may be down, in case it has returned.
    pub(crate) fn call(&mut self, member: Member) -> Result<(), SwimError> {
        self.foca
            .announce(member, &mut self.runtime)
            .map_err(SwimError)
    }

    /// Adds a member that is up. It replaces a member of the same node that has a lower epoch.
    pub(crate) fn add(&mut self, member: Member) -> Result<(), SwimError> {
        self.apply(foca::Member::alive(member), false)
    }

    /// Declares a member down, because a source other than the failure detector reports that the member has left or
    /// failed.
    pub(crate) fn declare_down(&mut self, member: Member) -> Result<(), SwimError> {
        self.apply(foca::Member::down(member), true)
    }

    fn apply(&mut self, member: foca::Member<Member>, is_gossiped: bool) -> Result<(), SwimError> {
        let members = std::iter::once(member);
        let result = self
            .foca
            .apply_many(members, is_gossiped, &mut self.runtime);
        self.resize();
        result.map_err(SwimError)
    }

    /// Returns the suspected members with their incarnation.
    pub(crate) fn suspects(&self) -> Vec<(Member, u16)> {
        let all = self.foca.iter_membership_state();
        all.filter(|known| known.state() == State::Suspect)
            .map(|known| (*known.id(), known.incarnation()))
            .collect()
    }

    /// Suspects a member at its next incarnation, so that all members, the suspect included, treat the suspicion as
    /// new.
    pub(crate) fn suspect_again(
        &mut self,
        member: Member,
        incarnation: u16,
    ) -> Result<(), SwimError> {
        let beyond = incarnation.saturating_add(1);
        self.apply(foca::Member::new(member, beyond, State::Suspect), true)
    }

    /// Returns the time that a suspect has to refute, in a cluster of this size.
    pub(crate) fn suspicion(&self) -> Duration {
        suspicion(&self.config, self.sized_for)
    }

    /// Continues under another epoch.
    pub(crate) fn become_member(&mut self, me: Member) -> Result<(), SwimError> {
        let changed = self.foca.change_identity(me, &mut self.runtime);
        changed.and_then(|()| self.connect()).map_err(SwimError)
    }

    /// Resolves the receiver field of a packet.
    ///
    /// Returns this node's member if the field names this node. If the field names this node under another epoch, the
    /// returned member has the epoch zero. Returns `None` if the field names another node.
    fn called(&self, receiver: [u8; RECEIVER_BYTES]) -> Option<Member> {
        let me = self.me();
        let mine = me.as_receiver();
        if receiver == mine {
            return Some(me);
        }
        // If the packet names another epoch of this node, pass it to `foca` with the epoch zero, which no member has.
        // `foca` then handles only the kinds of messages that it accepts for any epoch of this node.
        let epoch = Epoch(0);
        (receiver[..4] == mine[..4]).then_some(Member { epoch, ..me })
    }

    /// Returns true if a member was declared down under its epoch.
    pub(crate) fn has_declared_down(&self, member: Member) -> bool {
        let mut members = self.foca.iter_membership_state();
        members.any(|known| *known.id() == member && known.state() == State::Down)
    }

    /// Returns the details of every member that is watched.
    pub(crate) fn detected(&self) -> BTreeMap<Member, Detected> {
        let members = self.foca.iter_membership_state();
        let watched = members.filter(|known| known.state() != State::Down);
        watched
            .map(|known| {
                let detected = Detected {
                    incarnation: known.incarnation(),
                    is_suspect: known.state() == State::Suspect,
                };
                (*known.id(), detected)
            })
            .collect()
    }

    /// Notifies some members that this node leaves.
    pub(crate) fn leave(&mut self) -> Result<(), SwimError> {
        self.foca
            .leave_cluster(&mut self.runtime)
            .map_err(SwimError)
    }

    /// Returns the next output, oldest first.
    pub(crate) fn poll_output(&mut self, now: Instant) -> Option<SwimOutput> {
        let has_news = self.foca.updates_backlog() > 0;
        while let Some(output) = self.runtime.0.pop_front() {
            match output {
                SwimOutput::Timer(_, timer)
                    if timer.slot() == Some(SwimSlot::Gossip) && !has_news =>
                {
                    self.parked = Some((timer, now))
                }
                SwimOutput::Timer(_, ref timer) if timer.slot() == Some(SwimSlot::Gossip) => {
                    self.parked = None;
                    return Some(output);
                }
                SwimOutput::Send(..) | SwimOutput::Timer(..) | SwimOutput::Down(_) => {
                    return Some(output);
                }
            }
        }
        // Resume the gossip timer in phase, as if it had kept running.
        let (timer, last) = self.parked.take_if(|_| has_news)?;
        let period = self.config.member_gossip_period;
        let passed = now.saturating_duration_since(last).as_nanos() % period.as_nanos();
        let passed = Duration::from_nanos(u64::try_from(passed).unwrap_or_default());
        Some(SwimOutput::Timer(period - passed, timer))
    }

    /// Updates the settings that depend on the size of the cluster, when the size has changed by an eighth.
    fn resize(&mut self) {
        let members = self.foca.num_members() + 1;
        if members.abs_diff(self.sized_for) * 8 <= self.sized_for {
            return;
        }
        self.sized_for = members;
        let config = foca_config(&self.config, members);
        self.foca
            .set_config(config)
            .expect("only transmissions and suspicion differ");
    }
}

fn foca_config(config: &CheckedConfig, members: usize) -> foca::Config {
    let mut transmissions = 4_u8;
    let mut left = members;
    while left > 0 {
        transmissions += 4;
        left /= 10;
    }
    foca::Config {
        probe_period: config.probe_period,
        probe_rtt: config.probe_timeout,
        num_indirect_probes: config.probe_helpers,
        max_transmissions: NonZeroU8::new(transmissions).expect("at least 4"),
        suspect_to_down_after: suspicion(config, members),
        remove_down_after: Some(config.node_reap_interval),
        // One byte marks the packet as one of the failure detector.
        max_packet_size: (config.datagram_bytes_max - DATAGRAM_OVERHEAD - 1)
            .try_into()
            .expect("a checked configuration leaves room"),
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams {
            frequency: Duration::from_secs(30),
            num_members: NonZeroUsize::MIN,
        }),
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams {
            frequency: config.member_gossip_period,
            num_members: config.probe_helpers,
        }),
    }
}

/// Returns the time that a suspect has to refute. It is longer in a larger cluster, where gossip takes longer.
fn suspicion(config: &CheckedConfig, members: usize) -> Duration {
    let members = u32::try_from(members).unwrap_or(u32::MAX);
    let decades = (f64::from(members) + 1.0).log10();
    config.suspicion.mul_f64(decades.max(1.0))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;
    use crate::config::Config;

    fn member(tag: u64, epoch: u64) -> Member {
        Member {
            tag: NodeTag(tag << 40),
            epoch: Epoch(epoch),
        }
    }

    fn membership(tag: u64) -> Membership {
        let config = Config::lan().check().unwrap();
        Membership::new(member(tag, 1), config, StdRng::seed_from_u64(1))
    }

    /// Returns two nodes that know each other and have sent all that they had to send.
    fn pair() -> (Membership, Membership) {
        let mut a = membership(1);
        let mut b = membership(2);
        a.add(b.me()).unwrap();
        b.add(a.me()).unwrap();
        (a, b)
    }

    #[expect(clippy::disallowed_methods, reason = "any time will do")]
    fn poll(membership: &mut Membership) -> Option<SwimOutput> {
        membership.poll_output(Instant::now())
    }

    fn sent(membership: &mut Membership) -> Vec<Bytes> {
        let outputs = std::iter::from_fn(|| poll(membership));
        let packets = outputs.filter_map(|output| match output {
            SwimOutput::Send(_, packet) => Some(packet),
            SwimOutput::Timer(..) | SwimOutput::Down(_) => None,
        });
        packets.collect()
    }

    /// Returns the packets that a member sends when some of its timers fire once.
    fn sent_by_timers(
        membership: &mut Membership,
        fires: impl Fn(&SwimTimer) -> bool,
    ) -> Vec<Bytes> {
        let outputs: Vec<SwimOutput> = std::iter::from_fn(|| poll(membership)).collect();
        for output in outputs {
            if let SwimOutput::Timer(_, timer) = output
                && fires(&timer)
            {
                membership.handle_timer(timer).unwrap();
            }
        }
        sent(membership)
    }

    /// Delivers a packet. Returns false if another node is meant.
    fn deliver(to: &mut Membership, packet: &[u8]) -> bool {
        let Some(packet) = to.read(packet).unwrap() else {
            return false;
        };
        to.handle_packet(&packet).unwrap();
        true
    }

    fn is_active(membership: &Membership, member: Member) -> bool {
        membership
            .foca
            .iter_members()
            .any(|known| *known.id() == member)
    }

    #[test]
    fn later_epoch_replaces_the_earlier_one() {
        let mut a = membership(1);
        a.add(member(2, 1)).unwrap();
        a.add(member(2, 3)).unwrap();
        assert!(is_active(&a, member(2, 3)));
        a.add(member(2, 2)).unwrap();
        assert!(!is_active(&a, member(2, 2)));
        assert_eq!(a.detected().len(), 1);
    }

    #[test]
    fn packet_for_another_node_is_not_handled() {
        let mut a = membership(1);
        let mut b = membership(2);
        a.call(member(3, 1)).unwrap();
        assert!(!deliver(&mut b, &sent(&mut a)[0]));
        // This message is for any epoch of the node.
        a.call(member(2, 7)).unwrap();
        let packet = b.read(&sent(&mut a)[0]).unwrap().unwrap();
        assert_eq!(packet.sender(), member(1, 1));
        b.handle_packet(&packet).unwrap();
        assert!(is_active(&b, member(1, 1)));
    }

    #[test]
    fn probe_of_an_earlier_epoch_is_not_answered() {
        let (mut a, mut b) = pair();
        let probes = sent_by_timers(&mut a, SwimTimer::is_probe);
        assert!(!probes.is_empty());
        assert!(probes.iter().all(|probe| deliver(&mut b, probe)));
        assert!(!sent(&mut b).is_empty());
        b.become_member(member(2, 2)).unwrap();
        sent(&mut b);
        for probe in &probes {
            deliver(&mut b, probe);
        }
        assert!(sent(&mut b).is_empty());
    }

    #[test]
    fn malformed_packets_are_errors() {
        let a = membership(1);
        let noise = [&a.me().as_receiver()[..], &[0xff; 300]].concat();
        assert!(a.read(&noise).is_err());
        assert!(a.read(&noise[..7]).is_err());
        let (mut a, mut b) = pair();
        for packet in sent_by_timers(&mut a, |_| true) {
            for bytes in RECEIVER_BYTES..packet.len() - 2 {
                assert!(b.read(&packet[..bytes]).is_err(), "{bytes} of {packet:?}");
            }
            assert!(deliver(&mut b, &packet));
        }
    }

    #[test]
    fn update_that_the_caller_does_not_believe_has_no_effect() {
        let (mut a, mut b) = pair();
        for node in [&mut a, &mut b] {
            node.add(member(3, 1)).unwrap();
        }
        a.declare_down(member(3, 1)).unwrap();
        let packets = sent_by_timers(&mut a, |_| true);
        let mut reports = 0;
        for packet in &packets {
            let mut packet = b.read(packet).unwrap().unwrap();
            packet.retain(|member, is_down| {
                reports += usize::from(is_down && member.tag.0 == 3 << 40);
                !is_down
            });
            b.handle_packet(&packet).unwrap();
        }
        assert!(reports > 0);
        assert!(is_active(&b, member(3, 1)));
        packets.iter().for_each(|packet| {
            deliver(&mut b, packet);
        });
        assert!(!is_active(&b, member(3, 1)));
    }

    #[test]
    fn transmissions_and_suspicion_grow_with_the_cluster() {
        let config = Config::lan().check().unwrap();
        let small = foca_config(&config, 5);
        let large = foca_config(&config, 1_000);
        assert!(large.max_transmissions > small.max_transmissions);
        assert_eq!(small.suspect_to_down_after, config.suspicion);
        assert!(large.suspect_to_down_after > 2 * config.suspicion);
        // The logarithm is of one more.
        let ninety_nine = foca_config(&config, 99).suspect_to_down_after;
        assert_eq!(ninety_nine, 2 * config.suspicion);
    }

    #[test]
    fn largest_packet_fits_a_datagram() {
        let config = Config::lan().check().unwrap();
        let bytes = foca_config(&config, 5).max_packet_size.get();
        assert_eq!(bytes + 1 + DATAGRAM_OVERHEAD, config.datagram_bytes_max);
    }

    #[test]
    fn settings_follow_the_size_after_a_change_by_more_than_an_eighth() {
        let mut a = membership(1);
        let mut sized_for = |members: std::ops::Range<u64>| {
            for number in members {
                a.add(member(2 + number, 1)).unwrap();
            }
            a.sized_for
        };
        // This node counts too.
        assert_eq!(sized_for(0..1), 2);
        assert_eq!(sized_for(1..7), 8);
        assert_eq!(sized_for(7..8), 8);
        assert_eq!(sized_for(8..9), 10);
    }

    #[test]
    fn member_that_leaves_notifies_others() {
        let (mut a, _) = pair();
        sent(&mut a);
        a.leave().unwrap();
        assert!(!sent(&mut a).is_empty());
    }

    #[test]
    fn member_that_was_declared_down_continues_to_probe() {
        let (mut a, mut b) = pair();
        b.declare_down(member(1, 1)).unwrap();
        sent(&mut b);
        for probe in sent_by_timers(&mut a, SwimTimer::is_probe) {
            deliver(&mut b, &probe);
        }
        for answer in sent(&mut b) {
            deliver(&mut a, &answer);
        }
        assert_eq!(a.me().epoch, Epoch(2), "it continues under another epoch");
        let probes = sent_by_timers(&mut a, SwimTimer::is_probe);
        assert!(
            !probes.is_empty(),
            "no other member has sent anything since"
        );
    }

    #[test]
    fn only_a_suspect_that_has_not_refuted_is_told_that_it_is_down() {
        for (incarnation, notices) in [(0, 1), (1, 0)] {
            let (mut a, b) = pair();
            let suspect = foca::Member::new(b.me(), incarnation, State::Alive);
            a.apply(suspect, false).unwrap();
            let end = foca::Timer::ChangeSuspectToDown {
                member_id: b.me(),
                incarnation: 0,
                token: 0,
            };
            a.handle_timer(SwimTimer(end)).unwrap();
            assert_eq!(sent(&mut a).len(), notices);
        }
    }

    #[test]
    fn renewed_suspicion_is_refuted_by_the_suspect() {
        let (mut a, mut b) = pair();
        a.suspect_again(member(2, 1), 0).unwrap();
        assert_eq!(a.suspects(), [(member(2, 1), 1)]);
        for _ in 0..2 {
            for packet in sent_by_timers(&mut a, |timer| !timer.is_probe()) {
                deliver(&mut b, &packet);
            }
            for packet in sent(&mut b) {
                deliver(&mut a, &packet);
            }
        }
        assert_eq!(a.suspects(), []);
    }
}
