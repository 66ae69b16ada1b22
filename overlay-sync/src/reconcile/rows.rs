//! Rows of a network with their desired value, their actual value and the record that determines them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::desired::Overlay;
use crate::kernel::{Actual, RowKey};
use crate::model::mac::Mac;
use crate::model::vni::Vni;

/// A row of the kernel's tables.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct RowReport {
    /// `fdb` or `neighbour`.
    pub table: String,
    /// VXLAN network identifier of the segment.
    pub vni: u32,
    /// Hardware address of a forwarding row, IP address of a neighbour row.
    pub address: String,
    /// Desired value: a host, or a hardware address. Absent if the row must not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub desired: Option<String>,
    /// Actual value. Absent if there is no row, or one without a value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub actual: Option<String>,
    /// True if the agent made the row. Other rows are left alone unless they block a desired row.
    pub is_ours: bool,
    /// Key of the record that determines the row; absent for bridges of other hosts, and without such a record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<String>,
    /// The node that wrote the record which determines the row.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
}

/// A page of rows.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, ToSchema)]
pub struct RowsReport {
    /// The rows: forwarding rows before neighbour rows, then by segment and by the text of the address.
    pub rows: Vec<RowReport>,
    /// Cursor of the next page; absent on the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Returns the rows that sort after a cursor.
pub(super) fn page(overlay: &Overlay, actual: &Actual, after: &str, limit: usize) -> RowsReport {
    let mut first: BTreeMap<String, RowKey> = BTreeMap::new();
    let mut add = |row_key: RowKey| {
        let cursor = cursor(row_key);
        // Keep one row more than the limit, to find out if there is a next page.
        if cursor.as_str() > after {
            first.insert(cursor, row_key);
            if first.len() > limit + 1 {
                first.pop_last();
            }
        }
    };
    let wanted = overlay.desired().segments.iter();
    wanted.for_each(|(vni, segment)| {
        row_keys(*vni, segment.fdb.keys(), segment.neighbours.keys()).for_each(&mut add);
    });
    let held = actual.segments.iter();
    held.for_each(|(vni, segment)| {
        row_keys(*vni, segment.fdb.keys(), segment.neighbours.keys()).for_each(&mut add);
    });
    let mut next = None;
    if first.len() > limit {
        first.pop_last();
        next = first.last_key_value().map(|(cursor, _)| cursor.clone());
    }
    let rows = first
        .into_values()
        .map(|row_key| row(overlay, actual, row_key));
    RowsReport {
        rows: rows.collect(),
        next,
    }
}

/// Returns the keys of a segment's rows.
fn row_keys<'a>(
    vni: Vni,
    macs: impl Iterator<Item = &'a Mac>,
    ips: impl Iterator<Item = &'a IpAddr>,
) -> impl Iterator<Item = RowKey> {
    let fdb = macs.map(move |mac| RowKey::Fdb(vni, *mac));
    fdb.chain(ips.map(move |ip| RowKey::Neighbour(vni, *ip)))
}

/// Returns the cursor of a row, which also determines the order.
fn cursor(row_key: RowKey) -> String {
    let (table, vni) = table(row_key);
    format!("{table}-{vni:08}-{row_key}")
}

/// Returns a cursor that sorts just before a row, so that the page after the cursor starts with that row.
pub(crate) fn cursor_before(row_key: RowKey) -> String {
    let mut bytes = cursor(row_key).into_bytes();
    if let Some(last) = bytes.last_mut() {
        *last -= 1;
    }
    bytes.push(b'~');
    String::from_utf8_lossy(&bytes).into_owned()
}

fn table(row_key: RowKey) -> (&'static str, u32) {
    match row_key {
        RowKey::Fdb(vni, _) => ("fdb", vni.number()),
        RowKey::Neighbour(vni, _) => ("neighbour", vni.number()),
    }
}

fn row(overlay: &Overlay, actual: &Actual, row_key: RowKey) -> RowReport {
    let (RowKey::Fdb(vni, _) | RowKey::Neighbour(vni, _)) = row_key;
    let wanted = overlay.desired().segments.get(&vni);
    let held = actual.segments.get(&vni);
    let (desired, actual, is_ours) = match row_key {
        RowKey::Fdb(_, mac) => {
            let row = held.and_then(|held| held.fdb.get(&mac));
            let host = wanted.and_then(|wanted| wanted.fdb.get(&mac));
            let actual = row.map(|row| row.vtep.to_string());
            (
                host.map(ToString::to_string),
                actual,
                row.is_some_and(|row| row.is_ours),
            )
        }
        RowKey::Neighbour(_, ip) => {
            let row = held.and_then(|held| held.neighbours.get(&ip));
            let mac = wanted.and_then(|wanted| wanted.neighbours.get(&ip));
            let actual = row.and_then(|row| row.mac).map(|mac| mac.to_string());
            (
                mac.map(ToString::to_string),
                actual,
                row.is_some_and(|row| row.is_ours),
            )
        }
    };
    let winner = overlay.winner(row_key);
    let (table, vni) = table(row_key);
    RowReport {
        table: table.to_owned(),
        vni,
        address: row_key.to_string(),
        desired,
        actual,
        is_ours,
        record: winner.map(|(key, _)| key.to_string()),
        owner: winner.map(|(_, owner)| owner.to_string()),
    }
}
