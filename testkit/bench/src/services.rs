//! A thousand services with ten endpoints each: computes the desired state, applies it to the kernel, changes and verifies it.
//!
//! Runs in its own network namespaces, with each backend that this kernel supports. IPVS is missing in many kernels.

use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use networkdb::internal::{LamportTime, NodeTag, Stamp, Version};
use networkdb::{Key, NodeId, NodeName};
use overlay_sync::kernel::balancer::{Balancer, BalancerKind, BalancerState, KernelBalancer};
use overlay_sync::kernel::netlink::NetlinkKernel;
use overlay_sync::model::network::NetworkConfig;
use overlay_sync::model::record::EndpointRecord;
use overlay_sync::service::BalancerConfig;
use overlay_sync::service::plan::plan;
use overlay_sync::service::table::{ServiceClaim, Services};

use super::figure::{Report, Unit};
use super::host::Host;
use super::load::resident_bytes;
use super::rows::Mode;
use lab::e2e::process::now;

/// Endpoints of a service.
const ENDPOINTS: u32 = 10;
/// The network's subnet.
const SUBNET: &str = "10.0.0.0/16";

pub(super) fn run(mode: Mode, report: Report) -> Result<()> {
    let host = Host::start()?;
    let count = mode.pick(10, 1_000, 1_000);
    compute(count, report)?;
    host.create_network(&mut host.open(NetlinkKernel::new)?)?;
    for kind in [BalancerKind::Ipvs, BalancerKind::Nftables] {
        if kind.check_support().is_ok() {
            let balancer = host.open(|dir| KernelBalancer::new(dir, kind))?;
            let mut bench = Bench {
                host: &host,
                balancer,
            };
            bench.run(count, mode.pick(1, 2, 10), report)?;
        }
    }
    Ok(())
}

/// Measures the computation of the desired state.
fn compute(count: u32, report: Report) -> Result<()> {
    let before = resident_bytes()?;
    let start = now();
    let mut services = services(count, start)?;
    report.times("10 k records: desired state", &[start.elapsed()]);
    let grown = resident_bytes()?.saturating_sub(before);
    report.add("10 k records: memory", Unit::Bytes, &[grown as f64]);
    let mut times = Vec::new();
    for number in 0..count.min(200) {
        let (key, claim) = record(number, 0, u64::from(10_000 + number), true)?;
        let start = now();
        ensure!(services.set(key, claim, start), "no change");
        times.push(start.elapsed());
    }
    report.times("one changed record: desired state", &times);
    Ok(())
}

/// A load balancer of the kernel.
#[derive(Debug)]
struct Bench<'a> {
    host: &'a Host,
    balancer: KernelBalancer,
}

impl Bench<'_> {
    fn run(&mut self, count: u32, rounds: u32, report: Report) -> Result<()> {
        let name = self.balancer.name();
        let (mut all, mut verified, mut one) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..rounds {
            let mut services = services(count, now())?;
            let start = now();
            self.apply(services.desired(), &BalancerState::default())?;
            all.push(start.elapsed());
            verified.push(self.verify(services.desired())?);
            for number in 0..10 {
                let before = BalancerState {
                    config: services.desired().clone(),
                    ..BalancerState::default()
                };
                let (key, claim) = record(number, 0, u64::from(20_000 + round), true)?;
                let start = now();
                services.set(key, claim, start);
                self.apply(services.desired(), &before)?;
                one.push(start.elapsed());
            }
            self.verify(services.desired())?;
            self.balancer.clear(&self.host.network)?;
        }
        let what = |what: &str| format!("{name}, 1 k services of 10: {what}");
        report.times(what("applied"), &all);
        report.times(what("verified"), &verified);
        report.times(what("one endpoint drained"), &one);
        Ok(())
    }

    fn apply(&mut self, desired: &BalancerConfig, actual: &BalancerState) -> Result<()> {
        let ops = plan(desired, actual, self.balancer.supports_zero_weight());
        ensure!(!ops.is_empty(), "nothing to do");
        let failures = self.balancer.apply(&self.host.network, &ops);
        ensure!(failures.is_empty(), "{:?}", failures.first());
        Ok(())
    }

    fn verify(&mut self, desired: &BalancerConfig) -> Result<Duration> {
        let start = now();
        let held = self.balancer.read(&self.host.network)?;
        let rest = plan(desired, &held, self.balancer.supports_zero_weight());
        let took = start.elapsed();
        ensure!(
            rest.is_empty(),
            "{} operations left, such as {}",
            rest.len(),
            rest[0]
        );
        Ok(took)
    }
}

/// Returns `count` services. The address of the balancer is already known.
fn services(count: u32, now: Instant) -> Result<Services> {
    let layout = format!(r#"{{"segments": [{{"vni": 4096, "subnets": ["{SUBNET}"]}}]}}"#);
    let config = NetworkConfig::from_json(layout.as_bytes())?;
    let mut services = Services::new(config, Duration::from_secs(60));
    let source = (SUBNET.parse()?, Ipv4Addr::new(10, 0, 255, 1).into());
    services.set_sources([source].into(), now);
    for service in 0..count {
        for endpoint in 0..ENDPOINTS {
            let number = service * ENDPOINTS + endpoint;
            let (key, claim) = record(service, endpoint, number.into(), false)?;
            services.set(key, claim, now);
        }
    }
    Ok(services)
}

/// Returns the record of an endpoint. Endpoints have addresses from 10.0.1.0, VIPs from 10.0.200.0.
fn record(
    service: u32,
    endpoint: u32,
    time: u64,
    is_service_disabled: bool,
) -> Result<(Key, ServiceClaim)> {
    let number = service * ENDPOINTS + endpoint;
    let ip = |from: [u8; 4], offset: u32| -> IpAddr {
        Ipv4Addr::from_bits(Ipv4Addr::from(from).to_bits() + offset).into()
    };
    let record = EndpointRecord {
        name: format!("web-{service}.{endpoint}"),
        service_name: format!("web-{service}"),
        service_id: format!("service-{service:08}"),
        virtual_ip: Some(ip([10, 0, 200, 0], service)),
        endpoint_ip: ip([10, 0, 1, 0], number),
        ingress_ports: Vec::new(),
        aliases: Vec::new(),
        task_aliases: Vec::new(),
        is_service_disabled,
    };
    let owner = NodeId::new(NodeName::new(format!("host{}", number % 100))?, NodeTag(1));
    let version = Version {
        time: LamportTime(time),
        owner: owner.clone(),
        stamp: Stamp(LamportTime(1)),
        tombstone: false,
        value_hash: 0,
    };
    let claim = ServiceClaim {
        record: Ok(record),
        version,
        owner,
    };
    Ok((Key::new(format!("endpoint-{number:08}"))?, claim))
}
