//! Leases: how hosts agree on who gives out which addresses.
//!
//! A host leases a block of addresses in advance, and then gives out these addresses without sending a message. The
//! lease is a record that only that host writes. The lease is valid until the host deletes it or leaves the cluster. A
//! failed host keeps its leases until its records expire.
//!
//! To get a lease, the host writes the record and sends it to every live member. Each member stores the record and then
//! answers (`answer`). The host has the lease when all live members have accepted and `check_grant` agrees. Otherwise
//! it deletes the record.
//!
//! A *single lease* has one address. It is used for a container that needs a fixed address, or whose host finds no free
//! block. The address can lie in the block of another host. That host then does not give the address out.

use std::collections::{BTreeMap, BTreeSet};

use networkdb::internal::{LamportTime, NodeTag};
use networkdb::{Key, NameError, NetworkId, NodeId};

use crate::model::addresses::Block;

/// Value of a request for a single address that only an unused one fulfils. A member that has freed the address rejects
/// it. Other leases have no value.
pub(crate) const IF_UNUSED: &[u8] = b"unused";

/// A lease, or a request for a lease, in a network. Older leases sort first.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Lease {
    /// Table time of the record.
    pub time: LamportTime,
    /// Owner of the lease, which has written the record.
    pub host: NodeId,
    /// The leased addresses.
    pub block: Block,
}

/// A lease cannot be granted, because another host has the address or may use it.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("host {owner} has the address")]
pub struct Taken {
    /// Name of the host, or the tag of its key if the name is unknown.
    pub owner: String,
}

impl Lease {
    /// Returns the table key of a lease: `NETWORK/OFFSET/LENGTH/NODE`. `NODE` is the tag of
    /// the host's node. A host that loses its disk gets a new tag, and so no longer owns its earlier leases.
    pub fn key(network: &NetworkId, block: Block, host: &NodeId) -> Result<Key, NameError> {
        let offsets = block.offsets();
        let first = offsets.start;
        let length = offsets.len();
        Key::new(format!("{network}/{first}/{length}/{}", host.tag()))
    }

    /// Returns the lease of a record and its network, `None` if the key is invalid or names another host than the writer.
    #[must_use]
    pub fn parse(key: &Key, writer: &NodeId, time: LamportTime) -> Option<(NetworkId, Self)> {
        overlay_sync::model::work::count_decoded();
        let (network, block) = Self::place_in(key)?;
        let is_own = Self::key(&network, block, writer).as_ref() == Ok(key);
        let host = writer.clone();
        is_own.then_some((network, Self { time, host, block }))
    }

    /// Returns the network and the block in the key of a lease.
    pub(crate) fn place_in(key: &Key) -> Option<(NetworkId, Block)> {
        let mut parts = key.as_str().rsplitn(4, '/');
        let _ = parts.next();
        let length = parts.next()?;
        let first = parts.next()?;
        let network = parts.next()?;
        let block = Block::new(first.parse().ok()?, length.parse().ok()?)?;
        Some((NetworkId::new(network).ok()?, block))
    }

    /// Returns true if the leases of two hosts exclude each other: two overlapping blocks, or the same single address.
    /// A single address and a block around it do not exclude each other.
    pub(crate) fn excludes(&self, other: &Self) -> bool {
        self.overlaps(other) && self.block.is_single() == other.block.is_single()
    }

    /// Returns true if two hosts have leases with common addresses.
    fn overlaps(&self, other: &Self) -> bool {
        self.host != other.host && self.block.overlaps(other.block)
    }

    fn taken(&self) -> Taken {
        let owner = self.host.to_string();
        Taken { owner }
    }
}

/// Decides whether a member accepts the request of another host.
///
/// `leases` has all leases of the network that the member knows. `endpoints` has the addresses of the member's own
/// endpoints in the network.
///
/// If the member accepts, it returns an answer that the requesting host passes to [`check_grant`]. For a requested
/// block, the answer lists the single leases inside that block. For a requested single address, it lists the blocks
/// that contain the address. The requesting host needs the list, because it may have missed these leases while it was
/// paused.
pub(crate) fn answer(
    request: &Lease,
    leases: &[Lease],
    me: &NodeId,
    endpoints: &BTreeMap<u32, bool>,
) -> Result<Vec<u8>, Taken> {
    if let Some(other) = leases.iter().find(|other| other.excludes(request)) {
        return Err(other.taken());
    }
    let offset = request.block.offsets().start;
    if request.block.is_single() && endpoints.contains_key(&offset) {
        let owner = me.to_string();
        return Err(Taken { owner });
    }
    let overlapping = leases.iter().filter(|other| other.overlaps(request));
    Ok(overlapping.flat_map(listed_bytes).collect())
}

/// Works like [`answer`], but also respects the `vips` of services. A VIP counts like a single lease of an unknown
/// host.
pub(crate) fn answer_with_vips(
    request: &Lease,
    (leases, vips): (&[Lease], &BTreeMap<u32, String>),
    me: &NodeId,
    endpoints: &BTreeMap<u32, bool>,
) -> Result<Vec<u8>, String> {
    let mut vips = vips.range(request.block.offsets());
    if request.block.is_single()
        && let Some((_, service)) = vips.next()
    {
        return Err(format!("service {service} has the address as its VIP"));
    }
    let mut bytes = answer(request, leases, me, endpoints).map_err(|taken| taken.to_string())?;
    let singles: BTreeSet<u32> = listed(&bytes).map(|(offset, _)| offset).collect();
    for (offset, _) in vips.filter(|(offset, _)| !singles.contains(offset)) {
        bytes.extend(offset.to_le_bytes().into_iter().chain(0_u64.to_le_bytes()));
    }
    Ok(bytes)
}

/// Returns the host that prevents a new service from having `offset` as its VIP. That is a host with a single lease for
/// the offset, or a `failed` host whose block contains the offset. A live owner of such a block is no obstacle here,
/// because it checks its own endpoints.
pub(crate) fn vip_holder<'a>(
    offset: u32,
    leases: &'a [Lease],
    failed: &BTreeSet<NodeId>,
) -> Option<&'a NodeId> {
    let mut around = leases
        .iter()
        .filter(|it| it.block.offsets().contains(&offset));
    let lease = around.find(|lease| lease.block.is_single() || failed.contains(&lease.host))?;
    Some(&lease.host)
}

/// Returns the answer with which a member accepts an offset as a VIP. The answer lists, in JSON, the names and tags of
/// the hosts that have leased the offset, because the creator of the service may not know these leases yet.
pub(crate) fn vip_answer(offset: u32, leases: &[Lease]) -> Vec<u8> {
    let hosts = holders(offset, leases).map(|host| (host.as_str(), host.tag().0));
    serde_json::to_vec(&Vec::from_iter(hosts)).expect("texts and numbers are JSON")
}

/// Returns another host that has leased `offset` but has not accepted it as a VIP. Such a host is looked for in
/// `leases` and in the `answers`.
pub(crate) fn silent_holder(
    offset: u32,
    leases: &[Lease],
    me: &NodeId,
    answers: &BTreeMap<NodeId, Vec<u8>>,
) -> Option<NodeId> {
    let decode = |answer: &Vec<u8>| serde_json::from_slice::<Vec<(String, u64)>>(answer).ok();
    let named = answers.values().filter_map(decode).flatten();
    let named = named.filter_map(|(name, tag)| Some(NodeId::new(name.parse().ok()?, NodeTag(tag))));
    let mut hosts = holders(offset, leases).cloned().chain(named);
    hosts.find(|host| host != me && !answers.contains_key(host))
}

/// Returns the hosts whose leases contain an offset.
fn holders(offset: u32, leases: &[Lease]) -> impl Iterator<Item = &NodeId> {
    let around = leases
        .iter()
        .filter(move |it| it.block.offsets().contains(&offset));
    around.map(|lease| &lease.host)
}

/// Decides whether a host has the lease that it requested, after all live members have accepted it with these `answers`.
///
/// For a block, returns the addresses in it that other hosts have leased according to the answers, but that are missing
/// in `leases`. This host must not give these addresses out. A single address is granted only if the owner of the block
/// around it has accepted, because that owner's containers may use the address.
pub(crate) fn check_grant(
    request: &Lease,
    leases: &[Lease],
    answers: &BTreeMap<NodeId, Vec<u8>>,
) -> Result<BTreeSet<u32>, Taken> {
    let is_single = request.block.is_single();
    let has_accepted = |tag: u64| answers.keys().any(|host| host.tag().0 == tag);
    let refuses = |other: &&Lease| {
        let is_silent = is_single && !has_accepted(other.host.tag().0);
        other.excludes(request) || (is_silent && other.overlaps(request))
    };
    if let Some(other) = leases.iter().find(refuses) {
        return Err(other.taken());
    }
    let listed = || answers.values().flat_map(|answer| listed(answer));
    if is_single {
        return match listed().find(|(_, tag)| !has_accepted(*tag)) {
            Some((_, tag)) => Err(Taken {
                owner: NodeTag(tag).to_string(),
            }),
            None => Ok(BTreeSet::new()),
        };
    }
    let mut excluded: BTreeSet<u32> = listed().map(|(offset, _)| offset).collect();
    for lease in leases.iter().filter(|lease| lease.block.is_single()) {
        excluded.remove(&lease.block.offsets().start);
    }
    Ok(excluded)
}

/// Size of one lease in an answer, in bytes. A block has at most 64 single leases, so an answer fits into a datagram.
const LISTED_BYTES: usize = 12;

/// Returns the first offset of a lease and the tag of its owner, for an answer.
fn listed_bytes(lease: &Lease) -> impl Iterator<Item = u8> {
    let offset = lease.block.offsets().start.to_le_bytes();
    offset.into_iter().chain(lease.host.tag().0.to_le_bytes())
}

/// Returns the leases in an answer.
fn listed(answer: &[u8]) -> impl Iterator<Item = (u32, u64)> {
    answer.chunks_exact(LISTED_BYTES).filter_map(|lease| {
        let (offset, tag) = lease.split_first_chunk()?;
        let tag = tag.first_chunk()?;
        Some((u32::from_le_bytes(*offset), u64::from_le_bytes(*tag)))
    })
}

#[cfg(test)]
pub(crate) mod tests {
    use networkdb::internal::NodeTag;
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn host(number: u64) -> NodeId {
        let name = format!("n{number}").parse().unwrap();
        NodeId::new(name, NodeTag(number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
    }

    pub(crate) fn lease(time: u64, owner: u64, first: u32, length: u32) -> Lease {
        Lease {
            time: LamportTime(time),
            host: host(owner),
            block: Block::new(first, length).unwrap(),
        }
    }

    fn taken<T>(owner: u64) -> Result<T, Taken> {
        let owner = host(owner).to_string();
        Err(Taken { owner })
    }

    /// Returns the answer of a member that lists a lease.
    fn lists(lease: &Lease) -> Result<Vec<u8>, Taken> {
        Ok(listed_bytes(lease).collect())
    }

    #[test]
    fn record_belongs_to_its_writer() {
        let network = NetworkId::new("0123").unwrap();
        let mine = lease(7, 1, 64, 32);
        let key = Lease::key(&network, mine.block, &host(1)).unwrap();
        assert_eq!(key.as_str(), "0123/64/32/9e3779b97f4a7c15");
        let parsed = Lease::parse(&key, &host(1), LamportTime(7));
        assert_eq!(parsed, Some((network, mine)));
        assert_eq!(Lease::parse(&key, &host(2), LamportTime(7)), None);
        for text in [
            "0123/064/32/9e3779b97f4a7c15",
            "0123/64/0/9e3779b97f4a7c15",
            "0123/64/65/9e3779b97f4a7c15",
            "/64/32/9e3779b97f4a7c15",
            "64/32/9e3779b97f4a7c15",
        ] {
            let key = Key::new(text).unwrap();
            assert_eq!(Lease::parse(&key, &host(1), LamportTime(7)), None, "{text}");
        }
    }

    #[test]
    fn member_rejects_a_block_that_another_host_has_or_requests() {
        let known = [lease(1, 1, 8, 8), lease(2, 2, 17, 1), lease(3, 4, 18, 1)];
        let answer = |request: &Lease| answer(request, &known, &host(3), &BTreeMap::new());
        assert_eq!(answer(&lease(9, 2, 8, 8)), taken(1));
        // A host may ask again for what it has.
        assert_eq!(answer(&lease(9, 1, 8, 8)), Ok(Vec::new()));
        // The host must not give out the single address of another one.
        assert_eq!(answer(&lease(9, 2, 16, 8)), lists(&known[2]));
    }

    #[test]
    fn single_address_is_rejected_by_the_host_that_uses_it() {
        let known = [lease(1, 1, 8, 8), lease(2, 2, 17, 1)];
        let mut endpoints = BTreeMap::new();
        let request = lease(9, 3, 10, 1);
        let accepted = answer(&request, &known, &host(1), &endpoints);
        assert_eq!(accepted, lists(&known[0]));
        endpoints.insert(10, false);
        assert_eq!(answer(&request, &known, &host(1), &endpoints), taken(1));
        let used = lease(9, 3, 17, 1);
        assert_eq!(answer(&used, &known, &host(1), &endpoints), taken(2));
    }

    #[test]
    fn lease_is_granted_unless_another_host_may_use_the_address() {
        let known = [lease(1, 1, 8, 8), lease(2, 2, 17, 1)];
        let grant = |request: &Lease, accepted: &[u64]| {
            let answer = |number: &u64| (host(*number), Vec::new());
            let answers = accepted.iter().map(answer).collect();
            check_grant(request, &known, &answers)
        };
        assert_eq!(grant(&lease(9, 3, 16, 8), &[]), Ok(BTreeSet::new()));
        assert_eq!(grant(&lease(9, 3, 8, 8), &[1, 2]), taken(1));
        assert_eq!(grant(&lease(9, 3, 17, 1), &[1, 2]), taken(2));
        assert_eq!(grant(&lease(9, 3, 10, 1), &[1, 2]), Ok(BTreeSet::new()));
        assert_eq!(grant(&lease(9, 3, 10, 1), &[2]), taken(1));
        assert_eq!(grant(&lease(9, 1, 10, 1), &[]), Ok(BTreeSet::new()));
    }

    #[test]
    fn leases_that_only_the_members_know_count() {
        let answers = |lease: &Lease| [(host(2), lists(lease).unwrap())].into();
        let single = answers(&lease(1, 1, 10, 1));
        let request = lease(9, 3, 8, 8);
        assert_eq!(check_grant(&request, &[], &single), Ok([10].into()));
        // This host has got the record in the meantime.
        let known = [lease(1, 1, 10, 1)];
        assert_eq!(check_grant(&request, &known, &single), Ok(BTreeSet::new()));

        let request = lease(9, 3, 10, 1);
        let owner = host(1).tag().to_string();
        let refused = check_grant(&request, &[], &answers(&lease(1, 1, 8, 8)));
        assert_eq!(refused, Err(Taken { owner }));
        let granted = check_grant(&request, &[], &answers(&lease(1, 2, 8, 8)));
        assert_eq!(granted, Ok(BTreeSet::new()));
    }

    #[test]
    fn vip_is_not_leased_singly_and_is_excluded_from_a_block() {
        let vips = [(10, "web".to_owned())].into();
        let answer = |request| answer_with_vips(request, (&[], &vips), &host(2), &BTreeMap::new());
        let taken = lease(9, 3, 10, 1);
        let free = lease(9, 3, 11, 1);
        let block = lease(9, 3, 8, 8);
        assert_eq!(
            answer(&taken).unwrap_err(),
            "service web has the address as its VIP"
        );
        assert_eq!(answer(&free), Ok(Vec::new()));
        let answers = [(host(2), answer(&block).unwrap())].into();
        assert_eq!(check_grant(&block, &[], &answers), Ok([10].into()));
    }

    #[test]
    fn service_gets_no_address_that_a_host_may_use_without_being_asked() {
        let known = [lease(1, 1, 8, 8), lease(2, 2, 17, 1)];
        assert_eq!(vip_holder(17, &known, &BTreeSet::new()), Some(&host(2)));
        assert_eq!(vip_holder(9, &known, &BTreeSet::new()), None);
        assert_eq!(vip_holder(9, &known, &[host(1)].into()), Some(&host(1)));
        // The creator has the lease, or only the member has it.
        for (own, answer) in [(&known[..], Vec::new()), (&[], vip_answer(9, &known))] {
            let silent = |me, member| {
                silent_holder(9, own, &host(me), &[(host(member), answer.clone())].into())
            };
            assert_eq!(silent(3, 2), Some(host(1)));
            assert_eq!((silent(3, 1), silent(1, 2)), (None, None));
        }
        assert_eq!(vip_answer(16, &known), b"[]");
    }

    proptest! {
        #[test]
        fn any_key_is_parsed_or_refused(text in "[0-9a-f]{0,3}/[0-9]{0,9}/[0-9]{0,3}/(9e3779b97f4a7c15|[0-9]{0,9})") {
            let key = Key::new(text).unwrap();
            if let Some((network, lease)) = Lease::parse(&key, &host(1), LamportTime(1)) {
                prop_assert_eq!(Lease::key(&network, lease.block, &lease.host), Ok(key));
            }
        }

        #[test]
        fn any_answer_is_read(answer in prop::collection::vec(any::<u8>(), 0..40)) {
            prop_assert_eq!(listed(&answer).count(), answer.len() / LISTED_BYTES);
        }
    }
}
