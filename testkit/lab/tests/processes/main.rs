//! Tests with real processes on loopback, in one program.

mod addresses;
mod agents;
mod confirmations;
mod definitions;
mod demo;
mod docs;
mod files;
mod history;
mod keys;
mod life;
mod records;
mod redeploy;
mod reload;
mod shim;
mod ssd;
mod status;
mod support;
mod table;
mod test_service;
mod unprivileged;
mod updates;
