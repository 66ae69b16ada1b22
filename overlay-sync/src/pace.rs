//! Keeps the cost of periodic checks from growing with the number of networks.
//!
//! These checks find only what the kernel does not report. Changes that it reports are repaired at once in any number of
//! networks.

/// Number of networks that are checked at the full rate.
pub(crate) const NETWORKS_PER_PERIOD: usize = 8;

/// Returns the factor by which the pause between two checks of a network grows on a host with so many networks.
pub(crate) fn pause_factor(networks: usize) -> u32 {
    let factor = networks.div_ceil(NETWORKS_PER_PERIOD).max(1);
    u32::try_from(factor).unwrap_or(u32::MAX)
}
