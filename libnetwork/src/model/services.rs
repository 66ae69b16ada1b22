//! Definitions of services: names with a virtual IP (VIP) in a network.
//!
//! The modules mirror those for [networks](crate::model::networks). `definition` has the form of a service, and `record`
//! has its stored form. `settings` merges and compares services.

pub mod access;
mod check;
pub(crate) mod definition;
pub mod image;
mod member;
mod ports;
mod record;
mod rules;
mod selection;
mod settings;

use std::collections::BTreeSet;
use std::net::IpAddr;

pub use self::check::{Check, CheckError};
pub(crate) use self::member::LABEL_PREFIX;
pub(crate) use self::member::{Labels, Member, UNPUBLISHED, read_labels};
pub use self::member::{is_for_containers, is_own_label};
pub(crate) use self::ports::{HostPort, host_port, host_port_text, port_owners};
pub use self::ports::{PortsError, checked_ports, parse_ports, ports_text};
pub use self::rules::{Port, PortRule, Ports};
pub use self::selection::Selection;
pub(crate) use self::settings::{ENDPOINT_MODE, VIP};
use crate::model::networks::Name;
pub(crate) use crate::model::services::definition::Handover;
pub use crate::model::services::definition::ServiceDefinition;

/// Limit on the characters of a user's text in an error.
const EXCERPT_MAX: usize = 100;

/// Why a service cannot be created.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceConflict {
    /// Another service of the network has the name.
    #[error("service {0} exists with other settings")]
    Name(Name),
    /// Another service of the network has a name that differs only in case.
    #[error("service {0} exists, and names are equal regardless of case")]
    Case(Name),
    /// Another service of the network has the VIP.
    #[error("service {name} has the VIP {vip}")]
    Vip {
        /// Name of the other service.
        name: Name,
        /// The VIP.
        vip: IpAddr,
    },
    /// Another service of the cluster publishes a port.
    #[error("service {name} publishes port {port}")]
    Port {
        /// Name of the other service.
        name: Name,
        /// The port with its protocol.
        port: String,
    },
    /// The service's ports conflict with each other, or do not fit the service's network.
    #[error(transparent)]
    Ports(#[from] PortsError),
}

pub(crate) fn excerpt(text: &str) -> String {
    text.chars().take(EXCERPT_MAX).collect()
}

/// Returns the services of a network that share their VIP with a service whose name sorts earlier.
pub(crate) fn with_shared_vip(services: &[ServiceDefinition]) -> Vec<&ServiceDefinition> {
    let mut sorted: Vec<&ServiceDefinition> = services.iter().collect();
    sorted.sort_by_key(|service| &service.name);
    let mut kept = BTreeSet::new();
    sorted.retain(|service| service.vip.is_some_and(|vip| !kept.insert(vip)));
    sorted
}

#[cfg(test)]
mod tests {
    use networkdb::{Key, NetworkId};

    use super::*;
    use crate::model::networks::tests::name;

    fn service(text: &str, vip: Option<&str>) -> ServiceDefinition {
        let mut service = ServiceDefinition::new(NetworkId::new("0123").unwrap(), name(text));
        service.vip = vip.map(|vip| vip.parse().unwrap());
        service
    }

    #[test]
    fn record_round_trips_with_fields_of_later_versions() {
        let text = r#"{"network":"0123","name":"web","aliases":["www"],"vip":"10.0.15.7","ports":[{"name":"http","protocol":"tcp","target_port":80,"published_port":8080}],"weight":{"a":[1,2.5]}}"#;
        let key = Key::new("0123/web").unwrap();
        let service = ServiceDefinition::decode(&key, text.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(service.encode()).unwrap(), text);
        let other = Key::new("0123/www").unwrap();
        let refused = ServiceDefinition::decode(&other, text.as_bytes()).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "the key is not that of this definition"
        );
    }

    #[test]
    fn name_and_vip_belong_to_one_service_of_a_network() {
        let web = service("web", Some("10.0.15.7"));
        let known = [web.clone()];
        assert_eq!(web.conflict(&known), None);
        let conflict = |service: &ServiceDefinition| {
            let conflict = service.conflict(&known);
            conflict.map(|conflict| conflict.to_string())
        };
        assert_eq!(
            conflict(&service("web", None)).as_deref(),
            Some("service web exists with other settings")
        );
        assert_eq!(
            conflict(&service("db", Some("10.0.15.7"))).as_deref(),
            Some("service web has the VIP 10.0.15.7")
        );
        assert_eq!(conflict(&service("db", None)), None);
        let mut elsewhere = service("web", Some("10.0.15.7"));
        elsewhere.network = NetworkId::new("4567").unwrap();
        assert_eq!(conflict(&elsewhere), None);
    }

    #[test]
    fn services_with_the_higher_names_lose_a_shared_vip() {
        let services = ["web", "db", "cache"].map(|name| service(name, Some("10.0.15.7")));
        let losers = with_shared_vip(&services).into_iter();
        assert_eq!(
            Vec::from_iter(losers.map(|it| it.name.as_str())),
            ["db", "web"]
        );
    }
}
