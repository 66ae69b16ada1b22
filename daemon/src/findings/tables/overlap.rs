//! Finds addresses that several endpoints share, in the tables of Docker's overlay networks.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use base::quote::abridged;
use libnetwork::fault::shown;
use overlay_sync::model::record::{ENDPOINT_TABLE, PEER_TABLE, first_key};

use super::records::{self, Records};
use crate::findings::codes;
use crate::findings::requests::delete_entry;
use crate::findings::tracker::Cause;

/// Largest number of keys in a finding.
const KEYS_MAX: usize = 5;

/// Keys by the address that they share.
type Claims<'a> = BTreeMap<String, BTreeMap<&'a str, &'a str>>;

/// Finds addresses that several endpoints of a network share. If the data path is running, conflicts within the peer
/// table are skipped, because the data path reports them.
pub(in crate::findings) fn find(
    network: &str,
    records: &Records,
    is_running: bool,
    found: &mut Vec<Cause>,
) {
    let mut ips = Claims::new();
    let mut vips = Claims::new();
    let mut owners = BTreeMap::new();
    for (key, endpoint) in &records.endpoints {
        if let Some(ip) = normal(&endpoint.endpoint_ip) {
            owners.entry(ip.clone()).or_insert(key);
            ips.entry(ip)
                .or_default()
                .entry(first_key(key))
                .or_insert(key);
        }
        let service = match endpoint.service_id.as_str() {
            "" => &endpoint.service_name,
            id => id,
        };
        // Docker writes `<nil>` if there is no virtual IP. That text does not parse as an address, so it is skipped.
        if let Some(vip) = records::address(&endpoint.virtual_ip) {
            vips.entry(vip.to_string())
                .or_default()
                .entry(service)
                .or_insert(key);
        }
    }
    let mut peer_ips = Claims::new();
    let mut macs = Claims::new();
    for (key, peer) in records.peers.iter().filter(|_| !is_running) {
        if let Some(ip) = normal(&peer.endpoint_ip) {
            peer_ips.entry(ip).or_default().insert(key, key);
        }
        if !peer.endpoint_mac.is_empty() {
            let claims = macs
                .entry(peer.endpoint_mac.to_ascii_lowercase())
                .or_default();
            claims.entry(&peer.tunnel_endpoint_ip).or_insert(key);
        }
    }
    let reachable = LazyCell::new(|| reachable(records, is_running));
    let mut add = |table: &str, text: String, address: &str, key: &str| {
        let cause = codes::records_overlap(network, table, text, delete_entry(network, table, key));
        let cause = Cause::new(format!("{network}/{table}/{address}"), cause);
        found.push(cause.with_value(shown(address)));
    };
    for (table, claims, what) in [
        (ENDPOINT_TABLE, &ips, "have one endpoint_ip"),
        (
            ENDPOINT_TABLE,
            &vips,
            "are of different services with one virtual_ip",
        ),
        (PEER_TABLE, &peer_ips, "have one endpoint_ip"),
        (
            PEER_TABLE,
            &macs,
            "are on different hosts with one endpoint_mac",
        ),
    ] {
        for (address, keys) in claims.iter().filter(|(_, keys)| keys.len() > 1) {
            // Report a conflict only if one of its endpoint records has no matching record in the peer table. A real
            // container has a record in both tables. The data path already reports conflicts between real containers,
            // and also knows which container loses the address.
            let is_stray = |key: &&&str| !reachable.contains(&(**key, address.clone()));
            if let Some(wrong) = keys.values().rfind(is_stray) {
                add(table, format!("keys {} {what}", list(keys)), address, wrong);
            }
        }
    }
    for (vip, keys) in &vips {
        if let Some(owner) = owners.get(vip) {
            let keys = list(keys);
            let shown_owner = shown(owner);
            let text = format!("key {keys} has the endpoint_ip of key {shown_owner} as virtual_ip");
            add(ENDPOINT_TABLE, text, vip, owner);
        }
    }
}

/// Returns the key and the address of each endpoint that has a peer record in the running data path.
fn reachable(records: &Records, is_running: bool) -> BTreeSet<(&str, String)> {
    let peers = records.peers.iter().filter(|_| is_running);
    peers
        .filter_map(|(key, peer)| Some((key.as_str(), normal(&peer.endpoint_ip)?)))
        .collect()
}

/// Returns an address in canonical form; `None` if `text` is empty.
fn normal(text: &str) -> Option<String> {
    let ip = records::address(text).map(|ip| ip.to_string());
    ip.or_else(|| (!text.is_empty()).then(|| text.to_owned()))
}

fn list(keys: &BTreeMap<&str, &str>) -> String {
    abridged(keys.values().map(|key| shown(key)), KEYS_MAX)
}

#[cfg(test)]
mod tests {
    use overlay_sync::model::record::{EndpointMessage, PeerMessage};

    use super::*;

    fn endpoint(key: &str, service: &str, virtual_ip: &str, ip: &str) -> (String, EndpointMessage) {
        let endpoint = EndpointMessage {
            service_id: service.into(),
            virtual_ip: virtual_ip.into(),
            endpoint_ip: ip.into(),
            ..EndpointMessage::default()
        };
        (key.into(), endpoint)
    }

    fn peer(key: &str, ip: &str, mac: &str, host: &str) -> (String, PeerMessage) {
        let peer = PeerMessage {
            endpoint_ip: ip.into(),
            endpoint_mac: mac.into(),
            tunnel_endpoint_ip: host.into(),
            moves: 0,
        };
        (key.into(), peer)
    }

    fn texts(records: &Records) -> Vec<String> {
        let mut found = Vec::new();
        find("n", records, false, &mut found);
        let text = |cause: Cause| {
            let finding = cause.located(&|_| None).finding;
            format!("{} {}", finding.text, finding.value.unwrap_or_default())
        };
        found.into_iter().map(text).collect()
    }

    #[test]
    fn shared_addresses_of_endpoints_are_found() {
        let records = Records {
            endpoints: vec![
                endpoint("a", "s", "10.0.0.2", "10.0.0.5"),
                endpoint("b", "s", "10.0.0.2", "10.0.0.5/24"),
                endpoint("c", "t", "10.0.0.2", "10.0.0.6"),
                endpoint("d", "u", "10.0.0.6", "10.0.0.7"),
                endpoint("e", "v", "<nil>", ""),
                endpoint("f", "w", "<nil>", ""),
            ],
            ..Records::default()
        };
        assert_eq!(
            texts(&records),
            [
                r#"network "n": endpoint_table: keys "a", "b" have one endpoint_ip "10.0.0.5""#,
                r#"network "n": endpoint_table: keys "a", "c" are of different services with one virtual_ip "10.0.0.2""#,
                r#"network "n": endpoint_table: key "d" has the endpoint_ip of key "c" as virtual_ip "10.0.0.6""#,
            ]
        );
    }

    #[test]
    fn shared_addresses_of_peers_are_found() {
        let records = Records {
            peers: vec![
                peer("a", "10.0.0.5/24", "02:42:0a:00:00:05", "192.0.2.1"),
                peer("b", "10.0.0.6/24", "02:42:0A:00:00:05", "192.0.2.2"),
                peer("c", "10.0.0.7/24", "02:42:0a:00:00:07", "192.0.2.2"),
                peer("d", "10.0.0.8/24", "02:42:0a:00:00:07", "192.0.2.2"),
                peer("e", "10.0.0.7/24", "02:42:0a:00:00:09", "192.0.2.3"),
            ],
            ..Records::default()
        };
        assert_eq!(
            texts(&records),
            [
                r#"network "n": overlay_peer_table: keys "c", "e" have one endpoint_ip "10.0.0.7""#,
                r#"network "n": overlay_peer_table: keys "a", "b" are on different hosts with one endpoint_mac "02:42:0a:00:00:05""#,
            ]
        );
    }
}
