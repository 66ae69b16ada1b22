//! The hosts of a cluster with their versions.
//!
//! Each host publishes a record with its name, version, capabilities and [underlay](crate::hosts::underlay). A host whose
//! record lacks a capability is *outdated*. A host without a current record is *unknown*: it may have just joined, or
//! have a full disk. Only encryption, isolation and key rotation wait for such hosts, through `Hosts::require_fit`.
//!
//! A record contains the epoch of its host, a number that rises with each start. A record of an earlier epoch is not
//! current, because the host may have restarted with another program or other settings.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use base::quote::abridged;
use ipnet::IpNet;
use networkdb::NodeId;
use networkdb::internal::Epoch;
use networkdb::internal::engine::{MemberState, MemberStatus};
use serde::{Deserialize, Serialize};

use crate::hosts::bootstrap::Bootstrap;

/// Version of a host without a current record.
pub(crate) const UNKNOWN_VERSION: &str = "unknown";

/// The capabilities that every host needs, and that this host publishes. Other hosts refuse features while a record
/// lacks one of these names.
const CAPABILITIES: [&str; 10] = [
    "addresses",
    "drain",
    "encryption",
    "invitations",
    "isolation",
    "near",
    "network-features",
    "service-options",
    "services",
    "swarm",
];

/// Limit on the hosts that an error names.
const NAMED_MAX: usize = 10;

/// The capabilities of a host. They are stored as names, so that this version can read those of later versions. To save
/// memory, all hosts that have the same capabilities as this host share one set.
#[derive(Clone, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(from = "BTreeSet<String>", into = "BTreeSet<String>")]
pub(crate) struct Capabilities(Arc<BTreeSet<String>>);

/// Value of the record of a host.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct HostRecord {
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) capabilities: Capabilities,
    /// Epoch of the host when it wrote the record.
    pub(crate) epoch: Epoch,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) underlay: Option<Underlay>,
    /// The host's progress in joining its cluster. `None` in a record that release 0.1.2 has stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) bootstrap: Option<Bootstrap>,
    /// True if release 0.1.7 or earlier was about to turn encryption on when it stored the record.
    #[serde(default, skip_serializing)]
    pub(crate) wants_encryption: bool,
    /// False in a record of release 0.1.7 or earlier.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) encrypts_by_default: bool,
    /// Downtime in seconds after which the other hosts remove this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expires_after: Option<u64>,
}

/// The physical network of a host that has a data path.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Underlay {
    /// Address that the others send VXLAN packets to.
    pub address: Option<IpAddr>,
    /// UDP port of VXLAN. It must be equal on all hosts.
    pub port: Option<u16>,
    /// Largest MTU of a container that fits the interfaces to the other hosts, in bytes.
    pub mtu: Option<u32>,
    /// Up to 128 routes, without default routes and those to bridges of containers.
    pub routes: Vec<IpNet>,
    /// Further subnets that default subnets must avoid. These are the subnets of container bridges, and a summary of
    /// the routes that did not fit into `routes`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub avoided: Vec<IpNet>,
}

/// A host of the cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Host {
    /// The host's node.
    pub id: NodeId,
    /// The host's last known address.
    pub address: Option<IpAddr>,
    /// True if its agent is a live member. A host that is only suspected to be down counts as up.
    pub is_up: bool,
    /// The host name. `None` if the host has no record.
    pub name: Option<String>,
    /// Version of its program, or `unknown`.
    pub version: String,
    /// Names of its capabilities.
    pub capabilities: BTreeSet<String>,
    /// The host's physical network. `None` if the host has no record or no data path.
    pub underlay: Option<Underlay>,
}

/// All hosts that have not left and were not removed, sorted by id. Failed and stopped hosts are included, because they
/// may return.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Hosts(Vec<Host>);

/// Hosts are not known to be able to protect a network. Nothing changed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub struct UnfitHosts {
    /// The hosts whose records lack a capability.
    pub outdated: Vec<Host>,
    /// The hosts without a current record.
    pub unknown: Vec<Host>,
}

impl Capabilities {
    /// Returns the capabilities of this version.
    pub(crate) fn own() -> Self {
        static OWN: LazyLock<Capabilities> = LazyLock::new(|| {
            let names = CAPABILITIES.into_iter().map(str::to_owned);
            Capabilities(Arc::new(names.collect()))
        });
        OWN.clone()
    }
}

impl From<BTreeSet<String>> for Capabilities {
    fn from(names: BTreeSet<String>) -> Self {
        let own = Self::own();
        match names == *own.0 {
            true => own,
            false => Self(names.into()),
        }
    }
}

impl From<Capabilities> for BTreeSet<String> {
    fn from(names: Capabilities) -> Self {
        Arc::unwrap_or_clone(names.0)
    }
}

impl HostRecord {
    /// Returns the record of a host that runs this version.
    pub(crate) fn new(name: String, version: String, epoch: Epoch) -> Self {
        Self {
            name,
            version,
            capabilities: Capabilities::own(),
            epoch,
            underlay: None,
            bootstrap: None,
            wants_encryption: false,
            encrypts_by_default: true,
            expires_after: None,
        }
    }

    /// Returns true if the host has restarted or was declared down since it wrote the record.
    pub(crate) fn is_stale(&self, member: &MemberStatus) -> bool {
        self.epoch < member.epoch
    }
}

impl Host {
    /// Describes a host. `member` is `None` for a host that failed before this host started.
    pub(crate) fn new(
        id: NodeId,
        member: Option<&MemberStatus>,
        record: Option<HostRecord>,
    ) -> Self {
        let record = record.filter(|record| member.is_none_or(|member| !record.is_stale(member)));
        let underlay = record.as_ref().and_then(|record| record.underlay.clone());
        let (name, version, capabilities) = match record {
            Some(record) => (
                Some(record.name),
                record.version,
                record.capabilities.into(),
            ),
            None => (None, UNKNOWN_VERSION.to_owned(), BTreeSet::new()),
        };
        Self {
            id,
            address: member.and_then(|member| Some(member.addr?.ip())),
            is_up: member.is_some_and(is_up),
            name,
            version,
            capabilities,
            underlay,
        }
    }

    /// Returns true if the host is known to have all capabilities.
    #[must_use]
    pub(crate) fn is_fit(&self) -> bool {
        CAPABILITIES
            .iter()
            .all(|it| self.capabilities.contains(*it))
    }

    /// Returns true if the host has a record that lacks a capability. Only an upgrade makes such a host fit.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.name.is_some() && !self.is_fit()
    }
}

/// Returns true if a node is up. A suspected node counts as up, because it stays a member and usually refutes the
/// suspicion.
#[must_use]
pub fn is_up(member: &MemberStatus) -> bool {
    matches!(member.state, MemberState::Alive | MemberState::Suspect)
}

/// Returns hosts as a list for the operator, such as `n2 at 192.0.2.2, n3 (down)`.
#[must_use]
pub fn host_list(hosts: &[Host]) -> String {
    abridged(hosts, NAMED_MAX)
}

impl Hosts {
    /// Returns the hosts.
    pub fn iter(&self) -> impl Iterator<Item = &Host> {
        self.0.iter()
    }

    /// Fails unless all hosts are known to have all capabilities.
    pub(crate) fn require_fit(&self) -> Result<(), UnfitHosts> {
        let unfit = self.iter().filter(|host| !host.is_fit()).cloned();
        let (outdated, unknown): (Vec<_>, Vec<_>) = unfit.partition(Host::is_outdated);
        match outdated.is_empty() && unknown.is_empty() {
            true => Ok(()),
            false => Err(UnfitHosts { outdated, unknown }),
        }
    }
}

impl UnfitHosts {
    /// Returns true if waiting can help, because each of the hosts is up and may still publish its record.
    pub(crate) fn may_pass(&self) -> bool {
        self.outdated.is_empty() && self.unknown.iter().all(|host| host.is_up)
    }
}

impl FromIterator<Host> for Hosts {
    fn from_iter<T: IntoIterator<Item = Host>>(hosts: T) -> Self {
        let mut hosts: Vec<Host> = hosts.into_iter().collect();
        hosts.sort_by(|one, other| one.id.cmp(&other.id));
        Self(hosts)
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::fault::foreign(self.id.as_str()))?;
        if let Some(address) = self.address {
            write!(f, " at {address}")?;
        }
        if !self.is_up {
            f.write_str(" (down)")?;
        }
        Ok(())
    }
}

impl fmt::Display for UnfitHosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("every host must be able to encrypt and isolate networks")?;
        if !self.outdated.is_empty() {
            write!(
                f,
                "; upgrade networkdb on {} first",
                host_list(&self.outdated)
            )?;
        }
        if !self.unknown.is_empty() {
            write!(
                f,
                "; the version of {} is not known yet. If this lasts, run `networkdb status` there",
                host_list(&self.unknown)
            )?;
        }
        match self
            .outdated
            .iter()
            .chain(&self.unknown)
            .all(|host| host.is_up)
        {
            true => Ok(()),
            false => f.write_str("; `networkdb node rm HOST` removes a host that will not return"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::model::ipam::leases::tests::host;

    /// Describes host `number`, which has an epoch if it is a member, and a record of an epoch.
    fn described(number: u8, epoch: Option<u64>, written: Option<u64>) -> Host {
        let member = epoch.map(|epoch| MemberStatus {
            id: host(number.into()),
            addr: Some(([192, 0, 2, number], 7_946).into()),
            state: MemberState::Alive,
            is_removed: false,
            incarnation: None,
            epoch: Epoch(epoch),
            shortest_round_trip: None,
            round_trip: None,
            clock_ahead_ms: None,
        });
        let record = written.map(|epoch| HostRecord::new("h".into(), "2".into(), Epoch(epoch)));
        Host::new(host(number.into()), member.as_ref(), record)
    }

    fn with_record(record: serde_json::Value) -> Host {
        Host::new(host(1), None, Some(serde_json::from_value(record).unwrap()))
    }

    #[test]
    fn host_without_a_current_record_is_unknown_and_needs_no_upgrade() {
        let fit = [
            described(1, Some(5), Some(5)),
            // The record has arrived before the statement.
            described(2, Some(5), Some(6)),
            described(3, None, Some(5)),
        ];
        let hosts: Hosts = fit.clone().into_iter().collect();
        assert_eq!(hosts.require_fit(), Ok(()));
        let unknown = [
            described(6, None, None),
            described(5, Some(6), Some(5)),
            described(4, Some(5), None),
        ];
        assert!(
            unknown
                .iter()
                .all(|it| it.version == "unknown" && !it.is_outdated())
        );
        let hosts: Hosts = fit.into_iter().chain(unknown).collect();
        let refused = hosts.require_fit().unwrap_err().to_string();
        let named = "the version of n4 at 192.0.2.4, n5 at 192.0.2.5, n6 (down) is not known yet";
        assert!(
            refused.contains(named) && refused.contains("node rm"),
            "{refused}"
        );
        assert!(!refused.contains("upgrade"), "{refused}");
    }

    #[test]
    fn host_whose_record_lacks_any_capability_needs_an_upgrade() {
        for missing in CAPABILITIES {
            let names = Vec::from_iter(CAPABILITIES.into_iter().filter(|it| *it != missing));
            let record = json!({"name": "h", "version": "1", "capabilities": names, "epoch": 7});
            let hosts = Hosts(vec![with_record(record)]);
            let refused = hosts.require_fit().unwrap_err().to_string();
            assert!(refused.contains("upgrade networkdb on n1"), "{refused}");
        }
    }

    /// A host of the last release looks for each of these names, and refuses a feature if one is missing.
    #[test]
    fn own_record_has_the_names_that_other_hosts_require() {
        let record = json!(HostRecord::new("h".into(), "2".into(), Epoch(1)));
        let names = "addresses drain encryption invitations isolation near network-features service-options services swarm";
        assert_eq!(
            record["capabilities"],
            json!(Vec::from_iter(names.split(' ')))
        );
    }

    #[test]
    fn long_list_of_hosts_is_cut() {
        let list = host_list(&Vec::from_iter(
            (10..23).map(|it| described(it, None, None)),
        ));
        assert!(list.ends_with("n19 (down) and 3 more"), "{list}");
    }

    #[test]
    fn record_of_a_later_version_is_read() {
        let names = [&CAPABILITIES[..], &["x"]].concat();
        let record =
            json!({"name": "h", "version": "9", "capabilities": names, "epoch": 7, "y": 1});
        assert!(with_record(record).is_fit());
    }
}
