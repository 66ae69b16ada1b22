//! Resources of `/v1/invitations`, and the requests for them. No resource contains the secret of an invitation.

use diagnostic::{Call, Method};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// An invitation to join the cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Invitation {
    /// The id of the invitation.
    pub id: String,
    /// Name of the host that issued the invitation and admits the new hosts.
    pub issuer: String,
    /// The state of the invitation: `open`, `used`, `expired`, `revoked`, or `rotated` after a change of the gossip
    /// key.
    pub state: String,
    /// The time at which the invitation expires, in seconds since the Unix epoch.
    pub expires: u64,
    /// Number of hosts that may join with the invitation.
    pub uses: u16,
    /// Number of hosts that have joined with the invitation.
    pub used: u16,
    /// The last four hosts that have joined with the invitation, each with its source address and its self-reported
    /// name.
    pub used_by: Vec<String>,
}

/// The invitations of the cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct Invitations {
    /// The invitations, sorted by the time at which they expire.
    pub invitations: Vec<Invitation>,
    /// The hosts whose invitations are missing from the list, each with the reason.
    pub missing: Vec<String>,
}

/// A request for an invitation.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct InvitationRequest {
    /// Number of seconds for which the invitation is valid.
    #[schema(minimum = 1, maximum = 7_776_000)]
    pub seconds: u64,
    /// Number of hosts that may join with the invitation.
    #[schema(minimum = 1, maximum = 1_000)]
    pub uses: u16,
}

/// A new invitation. Only a client with the gossip keys can derive its secret.
#[derive(Clone, Debug, Default, Deserialize, Serialize, ToSchema)]
#[non_exhaustive]
pub struct IssuedInvitation {
    /// The invitation.
    pub invitation: Invitation,
    /// Tag of the issuer's node, in hexadecimal.
    pub issuer_tag: String,
    /// The first 16 bytes of the SHA-256 hash of the issuer's public key, in hexadecimal.
    pub issuer_fingerprint: String,
    /// Id of the secret, in hexadecimal.
    pub key_id: String,
    /// The addresses and names of the issuer, with ports.
    pub addresses: Vec<String>,
    /// True if the issuer is behind a NAT or a firewall. Such a host issues an invitation only if no reachable member
    /// can.
    pub behind_nat: bool,
}

impl Invitation {
    /// Requests to revoke an invitation.
    #[must_use]
    pub fn revoke(id: &str) -> Call<Self> {
        Call::new(Method::DELETE, &["invitations", id])
    }
}

impl Invitations {
    /// Requests the list of invitations.
    #[must_use]
    pub fn get() -> Call<Self> {
        Call::get(&["invitations"])
    }
}

impl IssuedInvitation {
    /// Requests an invitation.
    #[must_use]
    pub fn create(seconds: u64, uses: u16) -> Call<Self> {
        Call::new(Method::POST, &["invitations"]).with_body(&InvitationRequest { seconds, uses })
    }
}
