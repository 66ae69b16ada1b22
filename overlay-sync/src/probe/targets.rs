//! The hosts that the probes of a network go to.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crate::desired::SharedOwners;
use crate::model::vni::Vni;

/// Hosts to probe in a network.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct ProbeTargets {
    /// The VNI of the segment to probe and the MTU of its devices; `None` if no probes are to be sent.
    pub segment: Option<(Vni, u32)>,
    /// Hosts with endpoints.
    pub hosts: Vec<IpAddr>,
    /// All hosts that forwarding rows lead to, each with the nodes that own its records.
    pub owners: Arc<SharedOwners>,
    /// Some forwarding rows were left in the kernel by an earlier run of the agent.
    pub has_earlier_rows: bool,
    /// Hosts with backends of services.
    pub with_backends: BTreeSet<IpAddr>,
}
