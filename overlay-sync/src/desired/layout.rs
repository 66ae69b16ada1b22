//! Derives the desired state of a network without endpoints from its layout (segments, subnets and MTU).
//! Also finds the endpoints that a change of the layout would cut off.

use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;

use ipnet::IpNet;
use networkdb::Key;

use super::{
    Claim, Claimant, Desired, DesiredSegment, Origin, Overlay, OverlayError, Rejection, Underlay,
};
use crate::kernel::Device;
use crate::model::network::{NetworkConfig, SegmentConfig};
use crate::model::record::PeerRecord;
use crate::model::vni::Vni;
use crate::service::source;

/// Largest number of endpoints that a [`CutOff`] names.
const NAMED_MAX: usize = 5;

/// Endpoints that a changed layout would cut off.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct CutOff {
    /// Some of the endpoints, with the reasons.
    named: Vec<(Claimant, Cause)>,
    /// Total number of affected endpoints.
    count: usize,
}

/// Why an endpoint would lose its connections.
#[derive(Clone, Debug, Eq, PartialEq, derive_more::Display)]
enum Cause {
    Rejected(Rejection),
    #[display("VNI {} becomes {}", _0.number(), _1.number())]
    Vni(Vni, Vni),
    #[display("gateway {_0} is removed")]
    Gateway(IpNet),
}

impl Error for CutOff {}

impl fmt::Display for CutOff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "it would cut off running containers: ")?;
        for (number, (endpoint, cause)) in self.named.iter().enumerate() {
            let separator = if number == 0 { "" } else { "; " };
            write!(f, "{separator}{endpoint} ({cause})")?;
        }
        match self.count - self.named.len() {
            0 => Ok(()),
            more => write!(f, "; and {more} more"),
        }
    }
}

impl Overlay {
    /// Returns the endpoints that would lose connections with another configuration; `None` if there are none.
    #[must_use]
    pub(crate) fn cut_off_by(&self, config: &NetworkConfig) -> Option<CutOff> {
        self.cut_off_between(&self.config, config)
    }

    /// Returns the endpoints that lose connections when one configuration replaces another; `None` if there are none.
    #[must_use]
    pub(crate) fn cut_off_between(
        &self,
        before: &NetworkConfig,
        after: &NetworkConfig,
    ) -> Option<CutOff> {
        let mut cut_off = CutOff {
            named: Vec::new(),
            count: 0,
        };
        // Only visible containers count. Those of a failed host have most likely stopped, and a balancer can select
        // another address.
        let is_container = |(key, claim): &(&Key, &Claim)| {
            claim.origin == Origin::Visible
                && !source::is_balancer(claim.owner.name(), key.as_str())
        };
        for (key, claim) in self.claims.iter().filter(is_container) {
            let Some((record, segment)) = segment_before(claim, before) else {
                continue;
            };
            let Some(cause) = cause(record, segment, after) else {
                continue;
            };
            cut_off.count += 1;
            if cut_off.named.len() < NAMED_MAX {
                let endpoint = self.claimant(key);
                cut_off.named.extend(endpoint.map(|it| (it, cause)));
            }
        }
        (cut_off.count > 0).then_some(cut_off)
    }
}

/// Returns the record of a claim and its segment in `config`; `None` if the record is unusable there.
fn segment_before<'a>(
    claim: &'a Claim,
    config: &'a NetworkConfig,
) -> Option<(&'a PeerRecord, &'a SegmentConfig)> {
    let record = claim.record.as_ref().ok()?;
    let segment = config.segment_of(record.endpoint)?;
    let is_usable = segment.reserved(record.endpoint.addr()).is_none();
    is_usable.then_some((record, segment))
}

/// Returns why an endpoint in the segment `before` would lose its connections under the new `config`.
fn cause(record: &PeerRecord, before: &SegmentConfig, config: &NetworkConfig) -> Option<Cause> {
    let ip = record.endpoint.addr();
    let Some(after) = config.segment_of(record.endpoint) else {
        return Some(Cause::Rejected(Rejection::NoSegment(record.endpoint)));
    };
    if let Some(what) = after.reserved(ip) {
        return Some(Cause::Rejected(Rejection::Reserved(ip, what)));
    }
    if after.vni != before.vni {
        return Some(Cause::Vni(before.vni, after.vni));
    }
    let kept = after.gateways();
    let mut removed = before
        .gateways()
        .into_iter()
        .filter(|gateway| !kept.contains(gateway));
    removed
        .find(|gateway| gateway.contains(&ip))
        .map(Cause::Gateway)
}

/// Returns the desired state of a network without endpoints.
pub(super) fn without_endpoints(
    config: &NetworkConfig,
    underlay: &Underlay,
) -> Result<Desired, OverlayError> {
    let available = config.available_mtu(underlay);
    let mtu = config.effective_mtu(underlay);
    if mtu > available {
        return Err(OverlayError::MtuTooLarge {
            mtu,
            underlay: underlay.mtu,
            available,
        });
    }
    let min = config.mtu_min();
    if mtu < min {
        return Err(OverlayError::UnderlayMtuTooSmall {
            underlay: underlay.mtu,
            available,
            min,
        });
    }
    let segments = config.segments.iter().map(|segment| {
        let device = Device {
            vni: segment.vni,
            port: underlay.port,
            local: underlay.local,
            mtu,
            flavour: underlay.flavour,
            gateways: segment.gateways(),
        };
        let segment = DesiredSegment {
            device,
            fdb: BTreeMap::new(),
            neighbours: BTreeMap::new(),
        };
        (segment.device.vni, segment)
    });
    Ok(Desired {
        segments: segments.collect(),
    })
}
