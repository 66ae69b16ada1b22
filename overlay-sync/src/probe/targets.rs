//! The hosts that the probes of a network go to.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crate::desired::SharedOwners;
use crate::vni::Vni;

/// Hosts to probe in a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct ProbeTargets {
    /// The segment and the MTU of its devices; none if no probes are to be sent.
    pub segment: Option<(Vni, u32)>,
    /// Hosts with endpoints.
    pub hosts: Vec<IpAddr>,
    /// All hosts that rows lead to, with the owners of the records.
    pub owners: Arc<SharedOwners>,
    /// Some of these rows are of an earlier run.
    pub has_earlier_rows: bool,
    /// Hosts with backends of services.
    pub with_backends: BTreeSet<IpAddr>,
}
