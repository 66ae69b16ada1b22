//! The attestations from [join requests](super::join) and from their answers.
//!
//! An *attestation* is a host's signed statement of its keys and addresses. It normally arrives by gossip, as a record.
//! But gossip may need a tunnel first, and the tunnel needs the attestation. So an attestation that has arrived outside
//! of gossip is used in place of the record, until the record changes or [`INTRODUCTION_TIME`] has passed. Such an
//! attestation is an *introduction*.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use networkdb::internal::identity::Attestation;
use networkdb::internal::{LamportTime, Node, NodeTag};

use super::keys::{KEYS, Revocations};
use super::map::HostMap;
use super::owner::Owner;
use crate::hosts::peers::Statement;
use crate::model::tables::{cluster, table_name};

/// Limit on the introductions that a host holds. Beyond the limit, attestations of further hosts are ignored.
const INTRODUCED_MAX: usize = 1_024;

/// Time for which an attestation of a join request counts.
const INTRODUCTION_TIME: Duration = Duration::from_secs(60);

/// Time in which the sender of join requests should have become a member.
const WAITING_MAX: Duration = Duration::from_secs(25);

/// Time in which a host repeats a join request.
const CALLER_TIME: Duration = Duration::from_secs(10);

/// The attestations that are used in place of the records of their hosts.
#[derive(Debug, Default)]
pub(super) struct Introductions(BTreeMap<NodeTag, Introduction>);

/// An attestation that is used in place of the record of its host.
#[derive(Debug)]
struct Introduction {
    value: Vec<u8>,
    /// The record that the attestation replaces. The introduction ends when that record changes.
    replaced: Option<Vec<u8>>,
    /// The tunnel address in the attestation.
    address: IpAddr,
    origin: Origin,
    /// The uptime at the host's first join request. Set only while that host has not become a member.
    waiting_since: Option<Duration>,
    /// Uptime at which the attestation was first used.
    since: Option<Duration>,
}

/// The sender of an attestation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Origin {
    /// The attested host, in a request with this source address.
    Request(IpAddr),
    /// The attested host, in a request. It has removed this host, so it does not answer it in the tunnels.
    Remover,
    /// The attested host, in a response.
    Response,
    /// Another host has passed the attestation on, so it may be outdated. The field is the time of that host's copy of
    /// the record.
    Hearsay(Option<LamportTime>),
}

impl Origin {
    fn is_hearsay(self) -> bool {
        matches!(self, Self::Hearsay(_))
    }
}

impl Introductions {
    /// Returns the hosts whose join requests have had no effect for some time, each with the source address of its
    /// requests. The time in which this host `is_removed` does not count, because it then keeps its callers out itself.
    pub(super) fn callers(
        &mut self,
        map: &HostMap,
        uptime: Duration,
        is_removed: bool,
    ) -> Vec<(NodeTag, IpAddr)> {
        let waiting = self.0.iter_mut().filter_map(|(tag, it)| {
            let (Origin::Request(source), last) = (it.origin, it.since.unwrap_or(uptime)) else {
                return None;
            };
            let is_waiting = !is_removed && uptime < last + CALLER_TIME && !map.is_up_by_tag(*tag);
            it.waiting_since = it.waiting_since.or(Some(last)).filter(|_| is_waiting);
            (last >= it.waiting_since? + WAITING_MAX).then_some((*tag, source))
        });
        waiting.collect()
    }

    /// Returns the attestations of join requests that still stand for the records of their hosts.
    pub(super) fn current(&mut self, db: &Node, uptime: Duration) -> Vec<(NodeTag, Vec<u8>)> {
        self.0.retain(|tag, it| {
            let age = uptime.saturating_sub(*it.since.get_or_insert(uptime));
            age < INTRODUCTION_TIME
                && timed_record_of(db, *tag).map(|(_, value)| value) == it.replaced
        });
        self.0
            .iter()
            .map(|(tag, it)| (*tag, it.value.clone()))
            .collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Owner {
    /// Uses an attestation in place of the record of the host with this tag and tunnel address. If that host has sent
    /// the attestation itself, the introductions of other hosts with the same address are removed.
    pub(super) fn introduce(
        &mut self,
        (tag, address): (NodeTag, IpAddr),
        value: Vec<u8>,
        origin: Origin,
    ) {
        let (held, replaced) = timed_record_of(&self.node, tag).unzip();
        let is_up = self.map().is_up_by_tag(tag);
        let all = &mut self.introductions.0;
        // Ignore an attestation that is older than the record. It would hide the record, which may never change again.
        let is_outdated = matches!(origin, Origin::Hearsay(Some(time)) if Some(time) < held);
        if !origin.is_hearsay() {
            all.retain(|other, it| *other == tag || it.address != address);
        } else if is_up
            || is_outdated
            || all.iter().any(|(other, it)| {
                !it.origin.is_hearsay() && (*other == tag || it.address == address)
            })
        {
            return;
        }
        let is_new = replaced.as_ref() != Some(&value) || !is_up;
        if is_new && all.len() < INTRODUCED_MAX || all.contains_key(&tag) {
            let since = None;
            let waiting_since = all.get(&tag).and_then(|it| it.waiting_since);
            all.insert(
                tag,
                Introduction {
                    value,
                    replaced,
                    address,
                    origin,
                    waiting_since,
                    since,
                },
            );
            // The plan gives the new peer to the WireGuard device.
            self.is_plan_due = true;
        }
    }
}

/// Decodes and verifies an attestation. Its host must share a gossip key with this host, and must not be revoked.
pub(super) fn verify(db: &Node, value: &[u8]) -> Result<(NodeTag, Statement), &'static str> {
    let attestation = Attestation::decode(value, &db.protocol().cluster);
    let attestation = attestation.ok_or("its signature is wrong")?;
    let keyring = db.keyring().borrow().clone();
    if !keyring.is_some_and(|ring| ring.keys().any(|key| attestation.proves(key))) {
        return Err("it has no gossip key of the member");
    }
    if Revocations::read(db).has_tag(attestation.tag()) {
        return Err(super::removal::REMOVED);
    }
    let statement = serde_json::from_slice(attestation.statement());
    Ok((
        attestation.tag(),
        statement.map_err(|_| "its statement cannot be read")?,
    ))
}

/// Returns the time and the value of a host's record in the table of the keys.
pub(super) fn timed_record_of(db: &Node, tag: NodeTag) -> Option<(LamportTime, Vec<u8>)> {
    let keys = db.store().network(&cluster())?.table(&table_name(KEYS))?;
    keys.inspect(&tag.to_string(), |it| {
        Some((it.time(), it.kept_value()?.to_vec()))
    })?
}

#[cfg(test)]
mod tests {
    use networkdb::test::Cluster;

    use super::*;
    use crate::model::tables::table;

    #[tokio::test(start_paused = true)]
    async fn record_of_another_member_counts_unless_this_host_has_a_later_one() {
        let cluster = Cluster::new(1);
        let node = cluster.start_agent("a").await.into_node();
        let definitions = crate::store::Definitions::open(&node).await.unwrap();
        let tag = NodeTag(7);
        definitions.membership.attach().await.unwrap();
        table(&node, KEYS)
            .put(&tag.to_string(), &b"held".to_vec())
            .await
            .unwrap();
        let (LamportTime(held), _) = timed_record_of(&node, tag).unwrap();
        for (time, counts) in [
            (Some(held - 1), false),
            (Some(held + 1), true),
            (None, true),
        ] {
            let (mut owner, _) = Owner::open(&node).await.unwrap();
            let origin = Origin::Hearsay(time.map(LamportTime));
            owner.introduce((tag, [192, 168, 1, 16].into()), b"heard".to_vec(), origin);
            let introduced = owner.introductions.current(&node, Duration::ZERO);
            assert_eq!(introduced.len(), usize::from(counts), "{time:?}");
        }
    }
}
