//! Log, signals and service manager of this process.

pub(crate) mod duplicate;
pub(crate) mod log;
pub(crate) mod recent;
pub(crate) mod signals;
pub(crate) mod systemd;
