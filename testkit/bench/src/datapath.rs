//! Time from the creation of a record on one host until it is in the kernel of another host, with real agents.
//!
//! The row polls the kernel. One poll takes 0.1 to 0.2 ms, which is the measurement error.

use std::net::{IpAddr, Ipv4Addr};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use daemon::api::Endpoint;
use networkdb::NetworkId;
use overlay_sync::kernel::Kernel as _;
use overlay_sync::kernel::netlink::NetlinkKernel;

use super::figure::Report;
use super::rows::Mode;
use lab::e2e::http::Connection;
use lab::e2e::process::{SOON, now, until};
use lab::overlay::Overlay;

const NETWORK: &str = "ov1";
const CONFIG: &str =
    r#"{"overlay-networks": {"ov1": {"segments": [{"vni": 4097, "subnets": ["10.0.0.0/16"]}]}}}"#;

/// Pause between two records, so that none waits for the previous one.
const PAUSE: Duration = Duration::from_millis(20);

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let name = format!("bench{}", std::process::id() % 10_000);
    let bed = Overlay::up(&name, 2, 131, CONFIG, &["--network", NETWORK])?;
    until("the network to exist", SOON, || {
        Ok(bed.namespace(2, NETWORK).is_ok())
    })?;
    let file = bed.namespace(2, NETWORK)?;
    let mut kernel = NetlinkKernel::new(file.parent().context("a directory of namespaces")?)?;
    let network = NetworkId::new(NETWORK)?;
    let mut connection = bed
        .hosts
        .enter(1, || Connection::open((Ipv4Addr::LOCALHOST, 2_000).into()))??;
    let mut times = Vec::new();
    for number in 0..mode.pick(3, 200, 1_000_u16) {
        let [high, low] = (number + 10).to_be_bytes();
        let ip = IpAddr::from([10, 0, high, low]);
        let endpoint = Endpoint {
            address: format!("{ip}/16"),
            mac: format!("02:42:0a:00:{high:02x}:{low:02x}"),
        };
        let put = endpoint.put(NETWORK, &format!("e{number}"));
        let start = now();
        connection.call(&put)?;
        loop {
            let actual = kernel.dump(&network)?;
            let mut segments = actual.segments.values();
            if segments.any(|segment| segment.neighbours.contains_key(&ip)) {
                break;
            }
            ensure!(
                start.elapsed() < SOON,
                "{ip} is not in the kernel after {SOON:?}"
            );
        }
        times.push(start.elapsed());
        thread::sleep(PAUSE);
    }
    report.times("from a record on A to the kernel of B", &times);
    Ok(())
}
