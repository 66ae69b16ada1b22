//! Endpoints on a host whose neighbour table is full. A separate program, because all network namespaces share the
//! limit: while the table is full, the hosts of other tests cannot reach each other.

use std::fs::{self, File};

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{SOON, until};
use lab::hosts::{self, run_in};
use lab::overlay::Overlay;
use lab::skip;
use overlay_sync::reconcile::report::State;

const CONFIG: &str =
    r#"{"overlay-networks": {"ov1": {"segments": [{"vni": 4097, "subnets": ["10.0.1.0/24"]}]}}}"#;

const SUBNETS: [&str; 1] = ["10.0.1.0/24"];

/// Limit on the number of neighbours of the machine.
const LIMIT: &str = "/proc/sys/net/ipv4/neigh/default/gc_thresh3";

/// Adds more neighbours than the kernel's default limit.
const FILL: &str = "for i in $(seq 1 2000); do echo neigh add 10.9.$((i / 250)).$((i % 250 + 1)) lladdr 02:00:00:00:00:01 dev br4097 nud stale; done | ip -force -batch -";

#[test]
fn endpoint_is_added_to_a_full_neighbour_table() -> Result<()> {
    if hosts::is_skipped()? {
        return Ok(());
    }
    // The file is read-only in most containers, and exists only in the first network namespace.
    if let Err(error) = File::options().write(true).open(LIMIT) {
        return skip::because(&format!("cannot write {LIMIT}: {error}"));
    }
    let name = format!("full{}", std::process::id() % 10_000);
    let bed = Overlay::up(&name, 2, 124, CONFIG, &["--network", "ov1"])?;
    until("the network to be synced", SOON, || {
        Ok(bed.report(1, "ov1")?.state == State::Synced)
    })?;
    let _limit = DefaultLimit::set()?;
    let filled = run_in(&bed.namespace(1, "ov1")?, FILL);
    let error = format!("{:#}", filled.err().context("the table is not full")?);
    ensure!(error.contains("No buffer space available"), "{error}");
    let container = bed.container(2, "ov1", 98, &SUBNETS)?;
    until("the endpoint to be a neighbour", SOON, || {
        let ip = container.ip(0)?;
        let shown = bed.run_in_network(1, "ov1", &format!("ip neigh show {ip}"))?;
        Ok(shown.contains(&container.mac))
    })?;
    Ok(())
}

/// Sets the kernel's default limit on neighbours, and restores the previous one when dropped.
struct DefaultLimit {
    previous: String,
}

impl DefaultLimit {
    fn set() -> Result<Self> {
        let previous = fs::read_to_string(LIMIT)?;
        fs::write(LIMIT, "1024")?;
        Ok(Self { previous })
    }
}

impl Drop for DefaultLimit {
    fn drop(&mut self) {
        fs::write(LIMIT, &self.previous).expect("the same file was written before");
    }
}
