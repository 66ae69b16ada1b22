//! Test environment: a host with an overlay network and its containers.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use networkdb::NetworkId;
use overlay_sync::Vni;
use overlay_sync::kernel::balancer::{Balancer as _, BalancerKind, KernelBalancer};
use overlay_sync::kernel::netlink::NetlinkKernel;
use overlay_sync::kernel::{Device, Flavour, Kernel as _, Op};
use overlay_sync::model::record::Protocol;
use overlay_sync::service::{BalancerConfig, Frontend, Published, Target, VirtualService};
use tempfile::TempDir;

use super::traffic::Server;
use crate::e2e::process::{SOON, until};
use crate::hosts::run_in;
use crate::overlay::Container;

/// Subnets of the network.
const SUBNETS: [&str; 2] = ["10.0.1.0/24", "fd00:1::/64"];

/// Addresses of the bridge.
const GATEWAYS: [&str; 2] = ["10.0.1.1/24", "fd00:1::1/64"];

/// Source addresses of the balancer.
const SOURCES: [&str; 2] = ["10.0.1.250", "fd00:1::fa"];

/// First VIP. Each case uses the next one, because the kernel remembers connections for a while.
const VIPS: [&str; 2] = ["10.0.1.100", "fd00:1::64"];

/// Addresses of the host in addition to loopback.
const HOST: [&str; 2] = ["192.0.2.1", "2001:db8::1"];

/// MTU of the network.
const MTU: u32 = 1_400;

/// Number of servers.
pub(super) const SERVERS: u8 = 3;

/// Test environment; see the module.
#[derive(Debug)]
pub struct Bed {
    pub(super) balancer: KernelBalancer,
    pub(super) network: NetworkId,
    /// IP version in use: 0 for IPv4, 1 for IPv6.
    pub(super) version: usize,
    /// Number of the current case.
    pub(super) case: u8,
    pub(super) kind: BalancerKind,
    kernel: NetlinkKernel,
    vni: Vni,
    dir: TempDir,
    /// Servers, numbered from 1.
    pub(super) servers: Vec<Server>,
    /// The client.
    pub(super) client: Container,
}

impl Bed {
    /// Creates the environment.
    pub(super) fn up(kind: BalancerKind) -> Result<Self> {
        kind.check_support()?;
        let own = Path::new("/proc/self/ns/net");
        run_in(own, "ip link set lo up")?;
        for ip in HOST {
            run_in(own, &format!("ip addr replace {ip} dev lo"))?;
        }
        let dir = tempfile::tempdir()?;
        let mut kernel = NetlinkKernel::new(dir.path())?;
        let network = NetworkId::new("balanced")?;
        let vni = Vni::new(Vni::MIN).context("the lowest there is")?;
        let device = Device {
            vni,
            port: 4_789,
            local: HOST[0].parse()?,
            mtu: MTU,
            flavour: Flavour::Quiet,
            gateways: GATEWAYS
                .iter()
                .map(|text| Ok(text.parse()?))
                .collect::<Result<_>>()?,
        };
        let failures = kernel.apply(&network, &[Op::CreateNamespace, Op::SetDevice(device)]);
        ensure!(failures.is_empty(), "{:?}", failures[0]);
        let namespace = kernel.namespace_path(&network);
        let container = |number| -> Result<Container> {
            let container = Container::new("balanced", number, &SUBNETS)?;
            container.join(&namespace, &MTU.to_string())?;
            Ok(container)
        };
        let servers = (1..=SERVERS).map(|number| Server::start(number, container(10 + number)?));
        let bed = Self {
            balancer: KernelBalancer::new(dir.path(), kind)?,
            servers: servers.collect::<Result<_>>()?,
            client: container(20)?,
            version: 0,
            case: 0,
            network,
            kind,
            kernel,
            vni,
            dir,
        };
        until("containers to reach each other", SOON, || {
            let to = bed.servers[0].container.ip(1)?;
            Ok(bed.query_tcp((to, 80).into()).is_ok())
        })?;
        Ok(bed)
    }

    /// Returns the file of the network's namespace.
    pub(super) fn namespace(&self) -> PathBuf {
        self.kernel.namespace_path(&self.network)
    }

    /// Replaces the balancer by a new one without state, like a restart of the process.
    pub(super) fn restart(&mut self) -> Result<()> {
        // Created before the old one is dropped, which holds the published ports.
        let fresh = KernelBalancer::new(self.dir.path(), self.kind)?;
        drop(std::mem::replace(&mut self.balancer, fresh));
        Ok(())
    }

    /// Returns true for IPVS.
    pub(super) fn is_ipvs(&self) -> bool {
        self.balancer.name() == "ipvs"
    }

    /// Returns the VIP of the current case.
    pub(super) fn vip(&self) -> Result<IpAddr> {
        Ok(match VIPS[self.version].parse()? {
            IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() + u32::from(self.case)).into()),
            IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() + u128::from(self.case)).into()),
        })
    }

    /// Returns addresses of the host at which published ports are reachable.
    pub(super) fn host(&self) -> Result<[IpAddr; 2]> {
        let loopback = ["127.0.0.1", HOST[0]];
        // The kernel does not forward packets to ::1.
        let of_v6 = [HOST[1], HOST[1]];
        let chosen = if self.version == 0 { loopback } else { of_v6 };
        Ok([chosen[0].parse()?, chosen[1].parse()?])
    }

    /// Returns a server as a target.
    pub(super) fn target(&self, number: u8, port: u16) -> Result<Target> {
        let server = self.servers.iter().find(|server| server.number == number);
        let Some(server) = server else {
            bail!("there is no server {number}");
        };
        Ok(Target {
            ip: server.container.ip(self.version)?,
            port,
        })
    }

    /// Returns a service with the given weights by server number.
    pub(super) fn service(&self, weights: &[(u8, u32)], port: u16) -> Result<VirtualService> {
        let targets = weights
            .iter()
            .map(|(number, weight)| Ok((self.target(*number, port)?, *weight)));
        Ok(VirtualService {
            targets: targets.collect::<Result<BTreeMap<_, _>>>()?,
            ..VirtualService::default()
        })
    }

    /// Returns the configuration with a service at the VIP.
    pub(super) fn at_vip(&self, service: VirtualService) -> Result<BalancerConfig> {
        let vip = self.vip()?;
        self.wanted(Frontend::Address(vip), service)
    }

    /// Returns the configuration with a service at a frontend.
    pub(super) fn wanted(
        &self,
        frontend: Frontend,
        service: VirtualService,
    ) -> Result<BalancerConfig> {
        let own: IpAddr = SOURCES[self.version].parse()?;
        let mut addresses = vec![own];
        if let Frontend::Address(ip) = frontend {
            addresses.push(ip);
        }
        Ok(BalancerConfig {
            services: [(frontend, service)].into(),
            addresses: [(self.vni, addresses.into_iter().collect())].into(),
            sources: [(SUBNETS[self.version].parse()?, own)].into(),
        })
    }

    /// Returns the frontend of a published port.
    pub(super) fn published(&self, protocol: Protocol, port: u16) -> Frontend {
        Frontend::Published(Published {
            is_v6: self.version == 1,
            protocol,
            port,
        })
    }
}
