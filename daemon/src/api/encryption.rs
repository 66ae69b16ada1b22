//! Resources of `/v1/encryption`, `/v1/contacts` and `/v1/keys`, and the requests for them.

use diagnostic::{Call, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Encryption in the cluster and on this host.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Encryption {
    /// True if every new network of the cluster is encrypted.
    pub new_networks: bool,
    /// UDP port of WireGuard on this host; absent without a data path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub port: Option<u16>,
    /// The WireGuard implementation: `kernel` or `userspace`; absent while this host has no WireGuard device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub wireguard: Option<String>,
    /// The reason why this host has no WireGuard device although it needs one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(required = false, nullable = false)]
    pub error: Option<String>,
}

/// The part of [`Encryption`] that can change.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct EncryptionSettings {
    /// True if every new network of the cluster must be encrypted.
    pub new_networks: bool,
}

/// The addresses through which a new host can join the cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Contacts {
    /// True if the other hosts reach this host only through WireGuard.
    pub inner_address: bool,
    /// The addresses and ports, of both IP versions, at which a new host can join. Addresses of live members come
    /// first.
    pub addresses: Vec<String>,
    /// True if this host is new, and has reached none of the members that it was told to join. Other hosts then cannot
    /// join that cluster through this host.
    #[serde(default)]
    pub never_joined: bool,
    /// True if this host is new, and has reached no member that has the tables of a cluster.
    #[serde(default)]
    pub is_searching: bool,
    /// The member addresses that a join token of this host contains. Inner addresses are reachable only through
    /// WireGuard, so the list includes them only if no directly reachable member is up.
    #[serde(default)]
    pub members: Vec<String>,
    /// The DNS names and the additional addresses that a join token of this host contains, each with a port.
    #[serde(default)]
    pub further: Vec<String>,
}

impl Contacts {
    /// Requests the addresses at which a new host can join.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["contacts"])
    }
}

/// A request to replace the gossip key.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RotationRequest {
    /// Names or ids of hosts to remove from the cluster permanently.
    pub remove: Vec<String>,
    /// If true, members that are down or run an old version are left out, and do not get the new key.
    pub force: bool,
}

/// A finished replacement of the gossip key.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Rotation {
    /// The hosts that have the new key.
    pub recipients: Vec<RotatedHost>,
    /// The members that must join again with a new token.
    pub left_out: Vec<RotatedHost>,
    /// The hosts that were removed.
    pub removed: Vec<RotatedHost>,
    /// The networks that only the removed hosts were attached to. No other host has their lasting entries.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub sole_networks: Vec<String>,
}

/// A host in a [`Rotation`].
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct RotatedHost {
    /// The id of the host's node.
    pub node: String,
    /// The name of the host.
    pub name: String,
    /// The address of the host; absent if the host failed before this agent started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>, required = false, nullable = false)]
    pub address: Option<std::net::IpAddr>,
}

impl Encryption {
    /// Requests the state of encryption.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["encryption"])
    }

    /// Requests to turn the encryption of every new network of the cluster on or off.
    #[must_use]
    pub fn put(new_networks: bool) -> Call<Self> {
        Call::new(Method::PUT, &["encryption"]).with_body(&EncryptionSettings { new_networks })
    }
}

impl RotationRequest {
    /// Requests the rotation of the gossip key.
    #[must_use]
    pub fn send(&self) -> Call<Rotation> {
        Call::new(Method::POST, &["keys", "rotate"]).with_body(self)
    }
}
