//! Records of `endpoint_table`: service and names of an endpoint.

use std::net::IpAddr;

use prost::{Enumeration, Message};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{truncated, unusable_reason};

/// Service and names of an endpoint.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EndpointRecord {
    /// The endpoint's primary name.
    pub name: String,
    /// Name of its service; empty for a container without one.
    pub service_name: String,
    /// Identifier of its service; empty for a container without one.
    pub service_id: String,
    /// Virtual IP of the service, if it has one.
    pub virtual_ip: Option<IpAddr>,
    /// The endpoint's own address.
    pub endpoint_ip: IpAddr,
    /// Published ports of the service.
    pub ingress_ports: Vec<PortConfig>,
    /// Additional names of the service.
    pub aliases: Vec<String>,
    /// Additional names of the endpoint.
    pub task_aliases: Vec<String>,
    /// The endpoint gets no new connections, because it is about to stop.
    pub is_service_disabled: bool,
}

/// A published port of a service.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, ToSchema)]
pub struct PortConfig {
    /// Name of the port; may be empty.
    #[serde(default)]
    pub name: String,
    /// Transport protocol.
    pub protocol: Protocol,
    /// Port of the container.
    pub target_port: u16,
    /// Port of every host.
    pub published_port: u16,
}

/// Transport protocol of a port, with the numbers of `agent.proto`.
#[derive(
    Clone,
    Copy,
    Debug,
    Deserialize,
    Enumeration,
    Eq,
    Ord,
    PartialEq,
    PartialOrd,
    Serialize,
    ToSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP.
    Tcp = 0,
    /// UDP.
    Udp = 1,
    /// SCTP.
    Sctp = 2,
}

/// Why a value is not a valid record.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointRecordError {
    /// The value is not the protobuf message of the table.
    #[error("not a record of this table")]
    Message,
    /// The endpoint has no name.
    #[error("the endpoint has no name")]
    NoName,
    /// The endpoint's address is not an IP address.
    #[error("endpoint address {0:?} is not an address, as in 10.0.1.5")]
    Address(String),
    /// No endpoint can have this address.
    #[error("endpoint address {0} is {1}")]
    Endpoint(IpAddr, &'static str),
    /// A port is out of range.
    #[error("ingress port {0} is not between 0 and 65535")]
    Port(u32),
    /// The protocol of a port is unknown.
    #[error("protocol {0} of an ingress port is not TCP (0), UDP (1) or SCTP (2)")]
    Protocol(i32),
}

/// `EndpointRecord` of `agent.proto`, with unchecked fields.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct EndpointMessage {
    /// Primary name of the endpoint.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Name of its service.
    #[prost(string, tag = "2")]
    pub service_name: String,
    /// Identifier of its service.
    #[prost(string, tag = "3")]
    pub service_id: String,
    /// Virtual IP of the service. Docker writes `<nil>` if it has none.
    #[prost(string, tag = "4")]
    pub virtual_ip: String,
    /// Address of the endpoint, without a prefix length.
    #[prost(string, tag = "5")]
    pub endpoint_ip: String,
    /// Published ports of the service.
    #[prost(message, repeated, tag = "6")]
    pub ingress_ports: Vec<PortMessage>,
    /// Additional names of the service.
    #[prost(string, repeated, tag = "7")]
    pub aliases: Vec<String>,
    /// Additional names of the endpoint.
    #[prost(string, repeated, tag = "8")]
    pub task_aliases: Vec<String>,
    /// The endpoint gets no new connections.
    #[prost(bool, tag = "9")]
    pub service_disabled: bool,
}

/// `PortConfig` of `agent.proto`, with unchecked fields.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct PortMessage {
    /// Name of the port.
    #[prost(string, tag = "1")]
    pub name: String,
    /// Transport protocol.
    #[prost(enumeration = "Protocol", tag = "2")]
    pub protocol: i32,
    /// Port of the container.
    #[prost(uint32, tag = "3")]
    pub target_port: u32,
    /// Port of every host.
    #[prost(uint32, tag = "4")]
    pub published_port: u32,
}

/// The extra field in the record of a rootless container. Docker ignores it.
#[derive(Clone, Eq, PartialEq, Message)]
pub struct Rootless {
    /// The user who runs the container.
    #[prost(string, optional, tag = "100")]
    user: Option<String>,
}

impl Rootless {
    /// Returns the bytes to append to the record of a container. There are none for a container of root.
    #[must_use]
    pub fn field(user: Option<&str>) -> Vec<u8> {
        let user = user.map(str::to_owned);
        Self { user }.encode_to_vec()
    }

    /// Returns the user in a value of [`super::ENDPOINT_TABLE`], or `None` for a container of root.
    #[must_use]
    pub fn user_in(value: &[u8]) -> Option<String> {
        Self::decode(value).ok()?.user
    }
}

impl EndpointRecord {
    /// Decodes a value of [`super::ENDPOINT_TABLE`]. An unusable virtual IP, such as Docker's `<nil>`, is dropped, and
    /// IPv4-mapped IPv6 addresses become IPv4 addresses.
    pub fn decode(value: &[u8]) -> Result<Self, EndpointRecordError> {
        crate::model::work::count_decoded();
        let message = EndpointMessage::decode(value).map_err(|_| EndpointRecordError::Message)?;
        if message.name.is_empty() {
            return Err(EndpointRecordError::NoName);
        }
        let text = &message.endpoint_ip;
        let endpoint_ip =
            parse_ip(text).ok_or_else(|| EndpointRecordError::Address(truncated(text)))?;
        if let Some(what) = unusable_reason(endpoint_ip) {
            return Err(EndpointRecordError::Endpoint(endpoint_ip, what));
        }
        let virtual_ip = parse_ip(&message.virtual_ip).filter(|ip| unusable_reason(*ip).is_none());
        let ports = message.ingress_ports.into_iter();
        Ok(Self {
            name: message.name,
            service_name: message.service_name,
            service_id: message.service_id,
            virtual_ip,
            endpoint_ip,
            ingress_ports: ports
                .map(PortConfig::from_message)
                .collect::<Result<_, _>>()?,
            aliases: message.aliases,
            task_aliases: message.task_aliases,
            is_service_disabled: message.service_disabled,
        })
    }

    /// Encodes a value of [`super::ENDPOINT_TABLE`].
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let virtual_ip = self.virtual_ip.map(|ip| ip.to_string());
        let message = EndpointMessage {
            name: self.name.clone(),
            service_name: self.service_name.clone(),
            service_id: self.service_id.clone(),
            virtual_ip: virtual_ip.unwrap_or_default(),
            endpoint_ip: self.endpoint_ip.to_string(),
            ingress_ports: self
                .ingress_ports
                .iter()
                .map(PortConfig::to_message)
                .collect(),
            aliases: self.aliases.clone(),
            task_aliases: self.task_aliases.clone(),
            service_disabled: self.is_service_disabled,
        };
        message.encode_to_vec()
    }
}

impl PortConfig {
    fn from_message(message: PortMessage) -> Result<Self, EndpointRecordError> {
        let port = |number| u16::try_from(number).map_err(|_| EndpointRecordError::Port(number));
        let protocol = Protocol::try_from(message.protocol);
        Ok(Self {
            protocol: protocol.map_err(|_| EndpointRecordError::Protocol(message.protocol))?,
            target_port: port(message.target_port)?,
            published_port: port(message.published_port)?,
            name: message.name,
        })
    }

    fn to_message(&self) -> PortMessage {
        PortMessage {
            name: self.name.clone(),
            protocol: self.protocol.into(),
            target_port: self.target_port.into(),
            published_port: self.published_port.into(),
        }
    }
}

fn parse_ip(text: &str) -> Option<IpAddr> {
    let ip: IpAddr = text.parse().ok()?;
    Some(ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn message() -> EndpointMessage {
        EndpointMessage {
            name: "web.1".into(),
            service_name: "web".into(),
            service_id: "s1".into(),
            virtual_ip: "10.0.1.2".into(),
            endpoint_ip: "10.0.1.5".into(),
            ingress_ports: vec![PortMessage {
                name: "http".into(),
                protocol: 1,
                target_port: 80,
                published_port: 8_080,
            }],
            aliases: vec!["www".into()],
            task_aliases: vec!["a1b2".into()],
            service_disabled: true,
        }
    }

    fn refused(change: impl FnOnce(&mut EndpointMessage)) -> String {
        let mut message = message();
        change(&mut message);
        let refused = EndpointRecord::decode(&message.encode_to_vec()).unwrap_err();
        refused.to_string()
    }

    #[test]
    fn field_numbers_match_agent_proto() {
        let bytes = b"\x0a\x05web.1\x12\x03web\x1a\x02s1\x22\x0810.0.1.2\x2a\x0810.0.1.5\
            \x32\x0d\x0a\x04http\x10\x01\x18\x50\x20\x90\x3f\x3a\x03www\x42\x04a1b2\x48\x01";
        let record = EndpointRecord::decode(bytes).unwrap();
        assert_eq!(message().encode_to_vec(), bytes);
        assert_eq!(record.encode(), bytes);
        assert_eq!(record.virtual_ip, Some("10.0.1.2".parse().unwrap()));
        assert_eq!(record.ingress_ports[0].protocol, Protocol::Udp);
        assert!(record.is_service_disabled);
    }

    #[test]
    fn invalid_virtual_ip_is_dropped() {
        for text in ["", "<nil>", "10.0.1.2/24", "0.0.0.0", "224.0.0.1", "vip"] {
            let mut message = message();
            message.virtual_ip = text.into();
            let record = EndpointRecord::decode(&message.encode_to_vec()).unwrap();
            assert_eq!(record.virtual_ip, None, "{text}");
            assert_eq!(EndpointRecord::decode(&record.encode()), Ok(record));
        }
    }

    #[test]
    fn invalid_fields_are_reported() {
        let error = refused(|message| message.name.clear());
        assert_eq!(error, "the endpoint has no name");
        let error = refused(|message| message.endpoint_ip = "10.0.1.5/24\n".into());
        assert_eq!(
            error,
            "endpoint address \"10.0.1.5/24\\n\" is not an address, as in 10.0.1.5"
        );
        let error = refused(|message| message.endpoint_ip = "x".repeat(9_999));
        assert!(error.len() < 200, "{error}");
        let error = refused(|message| message.endpoint_ip = "127.0.0.1".into());
        assert_eq!(error, "endpoint address 127.0.0.1 is a loopback address");
        let error = refused(|message| message.ingress_ports[0].target_port = 65_536);
        assert_eq!(error, "ingress port 65536 is not between 0 and 65535");
        let error = refused(|message| message.ingress_ports[0].protocol = -1);
        assert_eq!(
            error,
            "protocol -1 of an ingress port is not TCP (0), UDP (1) or SCTP (2)"
        );
        let error = EndpointRecord::decode(b"\x0a\xff");
        assert_eq!(error, Err(EndpointRecordError::Message));
    }

    proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(
            bytes in prop::collection::vec(any::<u8>(), 0..200),
            at in any::<prop::sample::Index>(),
            flipped in any::<u8>(),
        ) {
            let mut near = message().encode_to_vec();
            let at = at.index(near.len());
            near[at] ^= flipped;
            for bytes in [bytes, near] {
                if let Ok(record) = EndpointRecord::decode(&bytes) {
                    prop_assert_eq!(EndpointRecord::decode(&record.encode()), Ok(record));
                }
            }
        }
    }
}
