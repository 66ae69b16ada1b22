//! The part of a balancer that differs between IPVS and nftables.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;

use crate::kernel::host::uplink::UplinkNumber;
use crate::kernel::sys::socket::RequestError;
use crate::service::plan::ServiceOp;
use crate::service::{Frontend, Target, VirtualService};

/// The namespace of a network, and its uplink if it has published ports.
pub(super) type Place<'a> = (&'a File, UplinkNumber);

/// Selects the target of each connection in a namespace. `KernelBalancer` does everything that is independent of the
/// selector: addresses of bridges, source addresses and published ports.
pub(super) trait TargetSelector: fmt::Debug + Send {
    /// Returns the name, see `Balancer::name`.
    fn name(&self) -> &'static str;

    /// See `Balancer::supports_zero_weight`.
    fn supports_zero_weight(&self) -> bool;

    /// See `Balancer::unsupported_reason`.
    fn unsupported_reason(&self, service: &VirtualService) -> Option<&'static str>;

    /// Reads our services in a namespace, each with its number.
    fn read(
        &mut self,
        place: Place<'_>,
    ) -> Result<BTreeMap<Frontend, (u32, VirtualService)>, RequestError>;

    /// Applies an nftables script, and then operations of the kinds [`ServiceOp::Set`], [`ServiceOp::Remove`] and
    /// [`ServiceOp::EndConnections`], in a namespace. Returns the positions and errors of those that failed. If the
    /// script fails, returns its error and changes nothing.
    fn apply(
        &mut self,
        place: Place<'_>,
        script: &str,
        ops: &[ServiceOp],
    ) -> Result<Vec<(usize, RequestError)>, RequestError>;

    /// See `Balancer::connections`.
    fn connections(
        &mut self,
        place: Place<'_>,
    ) -> Result<BTreeMap<(Frontend, Target), u64>, RequestError>;

    /// Returns false if [`Self::read`] lists addresses although their rules differ. [`ServiceOp::Set`] repairs those.
    fn are_rules_intact(&self, _namespace: &File) -> Result<bool, RequestError> {
        Ok(true)
    }

    /// Returns a number that changes with each service and target in a namespace. Returns `None` if the kernel reports
    /// changes.
    fn fingerprint(&mut self, _namespace: &File) -> Option<u64> {
        None
    }

    /// Returns the name of its nftables table in a namespace.
    fn table(&self) -> &'static str;

    /// Removes our state in a namespace, except for the nftables table, which the caller removes.
    fn clear(&mut self, namespace: &File) -> Result<(), RequestError>;
}
