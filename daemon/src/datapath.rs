//! Data path of an agent: its settings, and the thread that reconciles the kernel.
//!
//! The submodules run the other parts that change this host's network. `firewall` maintains the rules of the host, and
//! `encryption` runs the WireGuard device. `membership` connects the map of the hosts with the data path and the
//! sockets.

pub(crate) mod encryption;
pub(crate) mod firewall;
pub(crate) mod membership;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base::tasks;
use libnetwork::controller::HeldByShim;
use libnetwork::hosts::membership::address::OwnAddress;
use libnetwork::model::services::image::ImageLabels;
use libnetwork::store::Definitions;
use networkdb::NetworkId;
use networkdb::internal::Node;
use overlay_sync::driver::{DataPath, DataPathThread, KernelAccess};
use overlay_sync::kernel::balancer::{Balancer, BalancerKind, KernelBalancer};
use overlay_sync::kernel::check::check;
use overlay_sync::kernel::mounts::are_private;
use overlay_sync::kernel::netlink::NetlinkKernel;
use overlay_sync::kernel::{Flavour, limits, lock, netns};
use overlay_sync::model::network::NetworkConfig;
use overlay_sync::reconcile::services::Balancing;
use overlay_sync::reconcile::{Settings, Timing};
use overlay_sync::shim::Shim;
use tokio::sync::mpsc;
use tracing::{info, warn};

use crate::parts::DataPathParts;
use crate::settings::args::{AgentArgs, Compat, LoadBalancer, Preset, Switch};
use crate::shim::Supervisor;

/// Default UDP port of VXLAN (RFC 7348, section 5).
pub(crate) const VXLAN_PORT: u16 = 4_789;

/// Default UDP port of WireGuard. An operator's own tunnel usually has 51820.
pub const WIREGUARD_PORT: u16 = 4_788;

/// Capacity of the queue of kernel notifications. When this queue is full, the netlink socket overflows, and the kernel
/// reports the loss.
const NOTIFICATIONS_MAX: usize = 4_096;

/// Longest wait for another agent that is stopping.
const LOCK_WAIT: Duration = Duration::from_secs(10);

/// Data path settings from the flags and the config file.
#[derive(Clone, Debug)]
pub(crate) struct DataPathSettings {
    addr: Option<IpAddr>,
    port: u16,
    wireguard_port: u16,
    flavour: Flavour,
    timing: Timing,
    dir: PathBuf,
    probes: bool,
    has_fast_path: bool,
    pub(crate) image_labels: ImageLabels,
    load_balancer: LoadBalancer,
    configs: BTreeMap<NetworkId, NetworkConfig>,
}

/// The running data path of an agent.
#[derive(Debug)]
pub(crate) struct RunningDataPath {
    pub(crate) parts: DataPathParts,
    /// The shim, a helper process that holds namespaces and sockets while the agent restarts. The supervisor takes it, so
    /// that the DNS servers of the containers can use it.
    pub(crate) shim: Option<HeldByShim>,
    /// Probes the shim until this field is dropped.
    supervisor: Supervisor,
    running: DataPathThread,
}

impl DataPathSettings {
    /// Validates the settings. Returns `None` if the data path is off. `upgraded` is the Unix time of an upgrade from 0.1.6.
    pub(crate) fn read(args: &AgentArgs, upgraded: Option<Duration>) -> Result<Option<Self>> {
        let mut configs = BTreeMap::new();
        for (network, config) in &args.overlay_networks {
            let checked = config
                .clone()
                .check()
                .with_context(|| format!("layout of network {network}"))?;
            configs.insert(network.clone(), checked);
        }
        if args.data_path.unwrap_or_default() == Switch::Off {
            return Ok(None);
        }
        let detection = match args.preset.unwrap_or_default() {
            Preset::Default => Duration::from_secs(4),
            Preset::Fast => Duration::from_secs(2),
            Preset::Wan => Duration::from_secs(20),
        };
        let port = args.data_path_port.map_or(VXLAN_PORT, Into::into);
        let usual = WIREGUARD_PORT - u16::from(port == WIREGUARD_PORT);
        let wireguard_port = args.wireguard_port.map_or(usual, Into::into);
        if wireguard_port == port {
            bail!("--wireguard-port {port}: VXLAN has that port");
        }
        let timing = Timing::default();
        let hold = args.data_path_hold.map(|time| time.0);
        let drain = args.drain_time.map(|time| time.0);
        Ok(Some(Self {
            addr: args.data_path_addr,
            port,
            wireguard_port,
            flavour: match args.compat {
                Some(Compat::Docker) => Flavour::Docker,
                None => Flavour::Quiet,
            },
            timing: Timing {
                detection,
                hold: hold.unwrap_or(timing.hold),
                drain: drain.unwrap_or(timing.drain),
                ..timing
            },
            dir: args
                .data_path_dir
                .clone()
                .unwrap_or_else(|| netns::DIR.into()),
            probes: args.data_path_probe != Some(Switch::Off),
            has_fast_path: args.fast_path.unwrap_or(false),
            image_labels: match (args.image_labels, upgraded) {
                (Some(true), _) => ImageLabels::Applied,
                (None, Some(upgrade)) => ImageLabels::AppliedBefore(upgrade),
                (Some(false), _) | (None, None) => ImageLabels::Ignored,
            },
            load_balancer: args.load_balancer.unwrap_or_default(),
            configs,
        }))
    }

    /// Reserves the data path of this host. Returns an error if another agent controls it.
    ///
    /// The agent calls this first. After a restart, the new agent thus waits here until the old agent has released
    /// everything.
    pub(crate) fn lock_host(&self) -> Result<()> {
        lock::lock_namespace(LOCK_WAIT).context("--data-path on")
    }

    /// Returns an error if this host lacks a required feature, or if another agent uses the directory. Called before the
    /// node starts.
    pub(crate) fn check(&self) -> Result<()> {
        check(&self.dir).context("--data-path on")?;
        match self.load_balancer {
            LoadBalancer::Ipvs => BalancerKind::Ipvs
                .check_support()
                .context("--load-balancer ipvs"),
            LoadBalancer::Nftables => BalancerKind::Nftables
                .check_support()
                .context("--load-balancer nftables"),
            LoadBalancer::Auto | LoadBalancer::Off => Ok(()),
        }?;
        lock::lock_directory(&self.dir, LOCK_WAIT).context("--data-path on")
    }

    /// Selects the load balancer. If there is none, the error says whether load balancing is off or unavailable.
    fn select_balancer(&self) -> Result<BalancerKind, Balancing> {
        match self.load_balancer {
            LoadBalancer::Ipvs => return Ok(BalancerKind::Ipvs),
            LoadBalancer::Nftables => return Ok(BalancerKind::Nftables),
            LoadBalancer::Off => return Err(Balancing::Off),
            LoadBalancer::Auto => {}
        }
        let Err(no_ipvs) = BalancerKind::Ipvs.check_support() else {
            return Ok(BalancerKind::Ipvs);
        };
        let Err(no_nftables) = BalancerKind::Nftables.check_support() else {
            return Ok(BalancerKind::Nftables);
        };
        warn!(ipvs = %no_ipvs, nftables = %no_nftables, "load balancing disabled: neither IPVS nor nftables is available");
        Err(Balancing::Unavailable(format!(
            "{no_nftables}; IPVS: {no_ipvs}"
        )))
    }

    /// Opens the kernel interfaces that the data path uses.
    fn host(
        &self,
        local: IpAddr,
        is_translated: bool,
    ) -> Result<(KernelAccess<NetlinkKernel>, HeldByShim)> {
        let (sender, notices) = mpsc::channel(NOTIFICATIONS_MAX);
        let kind = self.select_balancer();
        // A balancer is needed even if load balancing is off or unavailable, to remove the rules of an earlier run if
        // possible.
        let used = kind.as_ref().copied().unwrap_or(BalancerKind::Nftables);
        let balancer = match KernelBalancer::new(&self.dir, used) {
            Ok(mut balancer) => {
                balancer.set_tunnel_port(self.port);
                Some(Box::new(balancer) as Box<dyn Balancer>)
            }
            Err(_) if kind.is_err() => None,
            Err(error) => return Err(error).context("--load-balancer"),
        };
        if let Some(balancer) = balancer.as_ref().filter(|_| kind.is_ok()) {
            info!(load_balancer = balancer.name(), "load balancing enabled");
        }
        let kernel = NetlinkKernel::with_notifications(&self.dir, sender);
        let mut kernel = kernel.context("--data-path on")?;
        if is_translated {
            kernel = kernel.behind_nat(local);
        }
        let (kernel, shim) = self.hold_namespaces(kernel)?;
        let access = KernelAccess {
            kernel,
            notices,
            balancer,
            balancing: kind.err().unwrap_or(Balancing::On),
        };
        Ok((access, shim))
    }

    /// Passes the network namespaces to the shim, and takes back the namespaces that the shim already holds. Returns
    /// two values: `kernel`, now connected to the shim, and the shim together with the descriptors that it holds.
    fn hold_namespaces(&self, kernel: NetlinkKernel) -> Result<(NetlinkKernel, HeldByShim)> {
        let dir = self.dir.display();
        if are_private(&self.dir) == Some(true) {
            info!(
                %dir,
                "the network namespaces are mounted only in the mount namespace of this process; use `nsenter --target PID --mount` to see them"
            );
        }
        let opened = Shim::open_or_retry(&self.dir, Path::new("/proc/self/exe"));
        let (shim, held) =
            opened.context("--data-path on: cannot start the thread for the shim")?;
        Ok((kernel.with_shim(shim.clone(), &held), (shim, held)))
    }

    /// Returns the address at which other hosts reach the tunnels of this host.
    pub(crate) fn tunnel_addr(&self, db: &Node) -> IpAddr {
        self.addr.unwrap_or_else(|| db.advertised_addr().ip())
    }

    /// Starts the data path.
    pub(crate) fn start(&self, db: &Node, address: &OwnAddress) -> Result<RunningDataPath> {
        let local = self.tunnel_addr(db);
        if local.is_loopback() || local.is_unspecified() {
            bail!(
                "--data-path on: other hosts cannot reach {local}; set --advertise-addr or --data-path-addr"
            );
        }
        lock::announce(&self.dir, db.id().name())
            .context("--data-path on: cannot write the name of this node")?;
        let settings = Settings {
            node: db.id().name().clone(),
            local,
            port: self.port,
            flavour: self.flavour,
            probes: self.probes,
            timing: self.timing,
        };
        limits::raise();
        let (mut access, shim) = self.host(local, address.is_translated(local)?)?;
        let tunnel = self.has_fast_path.then(|| (local, self.port).into());
        access.kernel.set_fast_path(tunnel).context("--fast-path")?;
        let firewall = access.kernel.firewall();
        let wireguard = access.kernel.wireguard();
        let started = DataPath::start(db, access, self.configs.clone(), settings);
        let (mut path, running) = started.context("--data-path on: cannot start the thread")?;
        if self.probes {
            let probes = path.start_probes(self.dir.clone());
            probes.context("--data-path on: cannot start the probe thread")?;
        }
        info!(%local, port = self.port, "data path started");
        let supervisor = Supervisor::start(shim.0.clone(), db.clone());
        let parts = DataPathParts {
            path,
            firewall,
            wireguard,
            wireguard_port: address.wireguard_port(self.wireguard_port),
            shim: supervisor.health.clone(),
            dir: self.dir.clone(),
            port: self.port,
            image_labels: self.image_labels,
        };
        Ok(RunningDataPath {
            parts,
            shim: Some(shim),
            supervisor,
            running,
        })
    }
}

impl RunningDataPath {
    /// Passes the cluster's services and the layouts of its networks to the data path, now and after each change.
    pub(crate) fn follow(&self, definitions: &Definitions) {
        let path = self.parts.path.clone();
        let definitions = definitions.clone();
        tasks::spawn(
            "service-definitions",
            definitions.feed.clone().serve_balancer(path.clone()),
        );
        tasks::spawn(
            "network-layouts",
            definitions.serve_data_path(path, self.parts.port),
        );
    }

    /// Applies the network layouts of a reload. Returns an error if one of them is refused; the others are applied.
    pub(crate) async fn reload(&self, settings: &DataPathSettings) -> Result<()> {
        let refused = self
            .parts
            .path
            .set_configs(settings.configs.clone())
            .await?;
        let refused = refused.into_iter();
        let mut refused = refused.filter(|(network, _)| settings.configs.contains_key(network));
        match refused.next() {
            Some((network, reason)) => {
                bail!("the layout of network {network} is refused: {reason}")
            }
            None => Ok(()),
        }
    }

    /// Stops the thread and leaves the kernel state in place.
    pub(crate) async fn stop(self) {
        drop(self.supervisor);
        self.parts.path.stop(self.running).await;
        info!(
            "data path stopped; its kernel state stays in place until `networkdb datapath cleanup`"
        );
    }
}
