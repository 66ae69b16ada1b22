//! A network on a host with a network namespace of its own, for the rows that write to the kernel.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use lab::hosts;
use networkdb::NetworkId;
use overlay_sync::Vni;
use overlay_sync::kernel::netlink::NetlinkKernel;
use overlay_sync::kernel::{Device, Flavour, Kernel as _, Op};

/// A host. Its namespaces are removed on drop.
#[derive(Debug)]
pub(super) struct Host {
    /// Handle in the machine's own namespace, used only to create the host's namespace.
    outside: NetlinkKernel,
    name: NetworkId,
    pub network: NetworkId,
    pub dir: PathBuf,
}

impl Host {
    pub(super) fn start() -> Result<Self> {
        hosts::check_root()?;
        let dir = std::env::temp_dir().join(format!("networkdb-bench-{}", std::process::id()));
        let mut host = Self {
            outside: NetlinkKernel::new(&dir)?,
            name: NetworkId::new("host")?,
            network: NetworkId::new("bench")?,
            dir,
        };
        apply(&mut host.outside, &host.name, &[Op::CreateNamespace])?;
        Ok(host)
    }

    /// Opens a kernel handle in the host's namespace. `open` receives the directory for the namespaces of networks.
    pub(super) fn open<T: Send>(
        &self,
        open: impl FnOnce(&Path) -> io::Result<T> + Send,
    ) -> Result<T> {
        let dir = self.dir.join("networks");
        Ok(hosts::enter_file(&self.namespace(), || open(&dir))??)
    }

    /// Returns the file of the host's namespace.
    pub(super) fn namespace(&self) -> PathBuf {
        self.outside.namespace_path(&self.name)
    }

    /// Creates the network with a device.
    pub(super) fn create_network(&self, kernel: &mut NetlinkKernel) -> Result<()> {
        let ops = [Op::CreateNamespace, Op::SetDevice(device()?)];
        apply(kernel, &self.network, &ops)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Failures leave only directories and namespaces with this process id in their names.
        if let Ok(mut kernel) = self.open(NetlinkKernel::new) {
            drop(kernel.apply(&self.network, &[Op::RemoveNamespace]));
        }
        drop(self.outside.apply(&self.name, &[Op::RemoveNamespace]));
        drop(std::fs::remove_dir_all(&self.dir));
    }
}

/// Returns the VXLAN device of the network.
pub(super) fn device() -> Result<Device> {
    Ok(Device {
        vni: Vni::new(Vni::MIN).context("the lowest VNI")?,
        port: 4_789,
        local: Ipv4Addr::new(10, 77, 0, 1).into(),
        mtu: 1_450,
        flavour: Flavour::Quiet,
        gateways: [].into(),
    })
}

/// Applies operations; fails if one of them fails.
pub(super) fn apply(kernel: &mut NetlinkKernel, network: &NetworkId, ops: &[Op]) -> Result<()> {
    let failures = kernel.apply(network, ops);
    ensure!(failures.is_empty(), "{:?}", failures.first());
    Ok(())
}
