//! Computes the operations that turn the actual state of the kernel into the desired one, and their order.
//!
//! A *row* is an entry of a forwarding table or a neighbour table. Devices are set before their rows. A changed row is
//! replaced in one step, never removed and added again. An endpoint gets its forwarding row before its neighbour row
//! and loses them in reverse order, so that no packet is sent to an address without a host. Rows of other programs are
//! left alone unless they block a desired row.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::desired::{Desired, DesiredSegment};
use crate::kernel::{Actual, ActualSegment, FdbRow, NeighbourRow, Op, RowKey};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// Lists the operations that turn `actual` into `desired`; without a desired state, everything we made is removed.
#[must_use]
pub fn plan(desired: Option<&Desired>, actual: &Actual) -> Vec<Op> {
    let Some(desired) = desired else {
        return Vec::from_iter(actual.has_namespace.then_some(Op::RemoveNamespace));
    };
    let mut ops = Vec::new();
    if !actual.has_namespace && !desired.segments.is_empty() {
        ops.push(Op::CreateNamespace);
    }
    if !actual.faults.is_empty() {
        ops.push(Op::RepairNamespace(actual.faults.clone()));
    }
    // Removals come first, so that an old device cannot conflict with a new one.
    let removed = actual
        .segments
        .keys()
        .copied()
        .filter(|vni| !desired.segments.contains_key(vni));
    ops.extend(removed.map(Op::RemoveDevice));
    for (vni, segment) in &desired.segments {
        let empty = ActualSegment::default();
        let held = actual.segments.get(vni).unwrap_or(&empty);
        if held.device.as_ref() != Some(&segment.device) || !held.faults.is_empty() {
            ops.push(Op::SetDevice(segment.device.clone()));
        }
        if segment.device.requires_recreation(held.device.as_ref()) {
            plan_segment(*vni, segment, &empty, &mut ops);
        } else {
            plan_segment(*vni, segment, held, &mut ops);
        }
    }
    ops
}

/// Lists the operations that correct some rows, provided that all devices are correct.
#[must_use]
pub(crate) fn plan_rows(
    desired: &Desired,
    actual: &Actual,
    row_keys: &BTreeSet<RowKey>,
) -> Vec<Op> {
    let empty = ActualSegment::default();
    let mut ops = OrderedOps::default();
    for row_key in row_keys {
        let (RowKey::Fdb(vni, _) | RowKey::Neighbour(vni, _)) = *row_key;
        let Some(segment) = desired.segments.get(&vni) else {
            continue;
        };
        let held = actual.segments.get(&vni).unwrap_or(&empty);
        match *row_key {
            RowKey::Fdb(_, mac) => {
                let wanted = segment.fdb.get(&mac);
                ops.push_fdb(vni, mac, wanted, held.fdb.get(&mac));
                // Always unlearn the address, because the bridge may have learned it since the last dump.
                if wanted.is_none() {
                    ops.remove_fdb.push(Op::Unlearn { vni, mac });
                }
            }
            RowKey::Neighbour(_, ip) => {
                let wanted = segment.neighbours.get(&ip);
                ops.push_neighbour(vni, ip, wanted, held.neighbours.get(&ip));
            }
        }
    }
    ops.into_vec()
}

/// Operations on rows, in an order that loses no packet.
#[derive(Debug, Default)]
struct OrderedOps {
    /// Forwarding rows to add or replace.
    set_fdb: Vec<Op>,
    /// Neighbour rows to add, replace or remove.
    neighbours: Vec<Op>,
    /// Forwarding rows to remove.
    remove_fdb: Vec<Op>,
}

impl OrderedOps {
    fn push_fdb(&mut self, vni: Vni, mac: Mac, wanted: Option<&IpAddr>, held: Option<&FdbRow>) {
        match (wanted, held) {
            (Some(&vtep), held) => {
                let is_correct = held.is_some_and(|row| {
                    row.vtep == vtep && row.is_ours && row.is_permanent && !row.has_extras
                });
                if !is_correct {
                    self.set_fdb.push(Op::SetFdb { vni, mac, vtep });
                }
            }
            (None, Some(row)) if row.is_ours => self.remove_fdb.push(Op::RemoveFdb { vni, mac }),
            (None, _) => {}
        }
    }

    fn push_neighbour(
        &mut self,
        vni: Vni,
        ip: IpAddr,
        wanted: Option<&Mac>,
        held: Option<&NeighbourRow>,
    ) {
        match (wanted, held) {
            (Some(&mac), held) => {
                let is_correct =
                    held.is_some_and(|row| row.mac == Some(mac) && row.is_ours && row.is_permanent);
                if !is_correct {
                    self.neighbours.push(Op::SetNeighbour { vni, ip, mac });
                }
            }
            (None, Some(row)) if row.is_ours => {
                self.neighbours.push(Op::RemoveNeighbour { vni, ip });
            }
            (None, _) => {}
        }
    }

    fn into_vec(mut self) -> Vec<Op> {
        self.set_fdb.append(&mut self.neighbours);
        self.set_fdb.append(&mut self.remove_fdb);
        self.set_fdb
    }
}

/// Lists the operations that correct all rows of a segment.
fn plan_segment(vni: Vni, segment: &DesiredSegment, held: &ActualSegment, ops: &mut Vec<Op>) {
    let mut ordered = OrderedOps::default();
    for (mac, vtep) in &segment.fdb {
        ordered.push_fdb(vni, *mac, Some(vtep), held.fdb.get(mac));
    }
    for (ip, mac) in &segment.neighbours {
        ordered.push_neighbour(vni, *ip, Some(mac), held.neighbours.get(ip));
    }
    for (ip, row) in &held.neighbours {
        if !segment.neighbours.contains_key(ip) {
            ordered.push_neighbour(vni, *ip, None, Some(row));
        }
    }
    for (mac, row) in &held.fdb {
        if !segment.fdb.contains_key(mac) {
            ordered.push_fdb(vni, *mac, None, Some(row));
        }
    }
    let learned = held.learned.iter().copied();
    let wrong = learned.filter(|mac| !segment.fdb.contains_key(mac));
    ordered
        .remove_fdb
        .extend(wrong.map(|mac| Op::Unlearn { vni, mac }));
    ops.extend(ordered.into_vec());
}

#[cfg(test)]
mod tests;
