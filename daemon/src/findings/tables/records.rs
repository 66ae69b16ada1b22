//! Decodes the records that contain addresses, in the tables of Docker's overlay networks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_sync::model::isolation::Access;
use overlay_sync::model::record::{
    ENDPOINT_TABLE, EndpointMessage, PEER_TABLE, PeerMessage, Rootless,
};
use prost::Message;

/// The records of a network with their keys.
#[derive(Clone, Debug, Default)]
pub(in crate::findings) struct Records {
    pub(in crate::findings) endpoints: Vec<(String, EndpointMessage)>,
    pub(in crate::findings) peers: Vec<(String, PeerMessage)>,
    /// The access fields of the peer records in an isolated network, by key.
    pub(in crate::findings) access: BTreeMap<String, Access>,
    /// The user of each endpoint record that belongs to a rootless container, by key.
    pub(in crate::findings) users: BTreeMap<String, String>,
    /// Table and key of each value that cannot be decoded.
    pub(in crate::findings) unreadable: Vec<(&'static str, String)>,
}

impl Records {
    /// Decodes and stores a value of the endpoint table or the peer table. Other tables are ignored.
    pub(in crate::findings) fn take(&mut self, table: &str, key: &str, value: &[u8]) {
        match table {
            ENDPOINT_TABLE => match EndpointMessage::decode(value) {
                Ok(record) => {
                    self.endpoints.push((key.to_owned(), record));
                    self.users
                        .extend(Rootless::user_in(value).map(|it| (key.to_owned(), it)));
                }
                Err(_) => self.unreadable.push((ENDPOINT_TABLE, key.to_owned())),
            },
            PEER_TABLE => match PeerMessage::decode(value) {
                Ok(record) => {
                    self.peers.push((key.to_owned(), record));
                    self.access
                        .extend(Access::of_record(value).map(|it| (key.to_owned(), it)));
                }
                Err(_) => self.unreadable.push((PEER_TABLE, key.to_owned())),
            },
            _ => {}
        }
    }
}

/// Parses an address with or without prefix length.
pub(in crate::findings) fn address(text: &str) -> Option<IpAddr> {
    let bare = text.split('/').next().unwrap_or_default();
    bare.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_fields_of_records_are_ignored() {
        // name "web.1", service id "s", virtual and endpoint address, service_disabled: true.
        let value = b"\x0a\x05web.1\x1a\x01s\x22\x0810.0.1.2\x2a\x0810.0.1.3\x48\x01";
        let mut records = Records::default();
        records.take(ENDPOINT_TABLE, "k", value);
        records.take(PEER_TABLE, "bad", b"\xff");
        records.take("other", "k", b"\xff");
        let (key, endpoint) = &records.endpoints[0];
        assert_eq!((key.as_str(), endpoint.name.as_str()), ("k", "web.1"));
        assert_eq!(endpoint.virtual_ip, "10.0.1.2");
        assert_eq!(endpoint.endpoint_ip, "10.0.1.3");
        assert_eq!(records.unreadable, [(PEER_TABLE, "bad".to_owned())]);
    }
}
