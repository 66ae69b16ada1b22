//! The command line, and the subcommands other than `agent` and `shim`.

pub(crate) mod args;
pub(crate) mod aside;
pub(crate) mod attach;
pub(crate) mod check;
mod closing;
pub(crate) mod cluster;
pub(crate) mod datapath;
pub(crate) mod definitions;
pub(crate) mod demo;
pub(crate) mod engine;
pub(crate) mod events;
pub(crate) mod expose;
mod grants;
pub(crate) mod host;
pub(crate) mod key;
pub(crate) mod leave;
pub(crate) mod network;
mod refused;
mod remedy;
mod report;
pub(crate) mod root;
pub(crate) mod service;
pub(crate) mod status;
pub(crate) mod support;
pub(crate) mod table;
pub(crate) mod ui;
mod user;
