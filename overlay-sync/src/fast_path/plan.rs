//! Plans the operations that bring the fast path from its actual to the desired state.
//!
//! The receiver (a BPF program) sends the packets for each of its ports into a link, the veth pair into a segment. If
//! that link is missing, the packets are lost. So the plan removes a port before its link changes, and adds the port
//! afterwards. We cannot read the ports of an earlier run's receiver, so the plan removes that whole receiver first.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use networkdb::NetworkId;

use super::{Carrier, Client, Found, Group, Place, Port, Receiver, State};
use crate::model::vni::Vni;

/// Change of the fast path. `None` removes the object. Operations are idempotent.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum FastOp {
    /// Sets the backends of a VIP.
    Service(Place, Option<Vec<IpAddr>>),
    /// Attaches the programs of this run to a control group, replacing the programs of earlier runs.
    Client(Group, Option<Client>),
    /// Changes the receiver of a carrier.
    Receive(Carrier, ReceiveOp),
}

/// Change of a [`Receiver`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ReceiveOp {
    /// With true, attaches the program to the carrier's device. With false, removes the program from all devices in
    /// the carrier's namespace.
    Filter(bool),
    /// Creates or repairs the veth pair of a segment.
    Link(Vni, Option<NetworkId>),
    /// With true, accepts the packets of a host. With false, stops accepting them.
    Member(Place, bool),
    /// Sets the bridge port that leads to an address.
    Port(Place, Option<Port>),
}

impl fmt::Display for FastOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (is_set, object) = match self {
            Self::Service((_, vip), to) => (to.is_some(), format!("VIP {vip}")),
            Self::Client(group, to) => (to.is_some(), format!("control group {:?}", group.path)),
            Self::Receive(carrier, op) => match op {
                ReceiveOp::Filter(is_set) if *carrier == Carrier::Host => {
                    (*is_set, "the filter of the host's interface".to_owned())
                }
                ReceiveOp::Filter(is_set) => (*is_set, "the filter of WireGuard".to_owned()),
                ReceiveOp::Link(vni, to) => {
                    (to.is_some(), format!("the link of VNI {}", vni.number()))
                }
                ReceiveOp::Member((_, host), is_set) => (*is_set, format!("host {host}")),
                ReceiveOp::Port((_, ip), to) => (to.is_some(), format!("the port of {ip}")),
            },
        };
        write!(f, "{} {object}", if is_set { "set" } else { "remove" })
    }
}

/// Lists the operations that turn `actual` into `desired`.
///
/// While `is_taking_over`, control groups and links of an earlier run stay, because their networks may not have started yet.
pub(crate) fn plan(desired: &State, actual: &State, is_taking_over: bool) -> Vec<FastOp> {
    let mut ops = Vec::new();
    let gone = actual.services.keys();
    let gone = gone.filter(|vip| !desired.services.contains_key(vip));
    ops.extend(gone.map(|vip| FastOp::Service(*vip, None)));
    for (vip, backends) in &desired.services {
        if actual.services.get(vip) != Some(backends) {
            ops.push(FastOp::Service(*vip, Some(backends.clone())));
        }
    }
    let clients = changes(&desired.clients, &actual.clients, is_taking_over);
    ops.extend(clients.map(|(group, client)| FastOp::Client(group, client)));
    // Plan the host's receiver before WireGuard's. A network can only change from unencrypted to encrypted, so this
    // order removes the network's old link before the new link is added.
    for (at, carrier) in Carrier::ALL.into_iter().enumerate() {
        let planned = plan_receiver(
            &desired.receivers[at],
            &actual.receivers[at],
            is_taking_over,
        );
        ops.extend(planned.into_iter().map(|it| FastOp::Receive(carrier, it)));
    }
    ops
}

fn plan_receiver(desired: &Receiver, actual: &Receiver, is_taking_over: bool) -> Vec<ReceiveOp> {
    let mut ops = Vec::new();
    if actual.filter.is_some() && actual.filter != desired.filter {
        ops.push(ReceiveOp::Filter(false));
    }
    let gone = actual.members.difference(&desired.members);
    ops.extend(gone.map(|host| ReceiveOp::Member(*host, false)));
    let links: BTreeMap<_, _> = changes(&desired.links, &actual.links, is_taking_over).collect();
    let mut kept = actual.ports.clone();
    let gone = kept.extract_if(.., |place, _| {
        links.contains_key(&place.0) || !desired.ports.contains_key(place)
    });
    ops.extend(gone.map(|(place, _)| ReceiveOp::Port(place, None)));
    ops.extend(links.into_iter().map(|(vni, to)| ReceiveOp::Link(vni, to)));
    let ports = changes(&desired.ports, &kept, false);
    ops.extend(ports.map(|(place, port)| ReceiveOp::Port(place, port)));
    let new = desired.members.difference(&actual.members);
    ops.extend(new.map(|host| ReceiveOp::Member(*host, true)));
    if desired.filter.is_some() && actual.filter != desired.filter {
        ops.push(ReceiveOp::Filter(true));
    }
    ops
}

/// Lists the keys to remove (with `None`), and then the keys to set (with their values).
fn changes<'a, K: Clone + Ord, V: Clone + Eq>(
    desired: &'a BTreeMap<K, Found<V>>,
    actual: &'a BTreeMap<K, Found<V>>,
    keeps_stale: bool,
) -> impl Iterator<Item = (K, Option<V>)> + 'a {
    let gone = actual.iter().filter(move |(key, held)| {
        !(desired.contains_key(key) || keeps_stale && **held == Found::Stale)
    });
    let differing = desired.iter().filter_map(|(key, wanted)| match wanted {
        Found::Current(value) if actual.get(key) != Some(wanted) => {
            Some((key.clone(), Some(value.clone())))
        }
        Found::Current(_) | Found::Stale => None,
    });
    gone.map(|(key, _)| (key.clone(), None)).chain(differing)
}

impl State {
    /// Updates this state as the kernel does when the operation succeeds.
    pub(crate) fn apply(&mut self, op: &FastOp) {
        fn set<K: Ord, V>(map: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
            match value {
                Some(value) => map.insert(key, value),
                None => map.remove(&key),
            };
        }
        match op.clone() {
            FastOp::Service(vip, backends) => set(&mut self.services, vip, backends),
            FastOp::Client(group, to) => set(&mut self.clients, group, to.map(Found::Current)),
            FastOp::Receive(carrier, op) => {
                let it = &mut self.receivers[carrier as usize];
                match op {
                    ReceiveOp::Filter(is_set) => it.filter = is_set.then_some(Found::Current(())),
                    ReceiveOp::Link(vni, to) => set(&mut it.links, vni, to.map(Found::Current)),
                    ReceiveOp::Member(host, true) => drop(it.members.insert(host)),
                    ReceiveOp::Member(host, false) => drop(it.members.remove(&host)),
                    ReceiveOp::Port(place, to) => set(&mut it.ports, place, to.map(Found::Current)),
                }
            }
        }
    }
}
