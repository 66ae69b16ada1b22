//! Implements the traits through which [address selection](libnetwork::hosts::membership::address) reads the interfaces, the
//! routes and the address file of this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use async_trait::async_trait;
use base::secret::has_secret;
use libnetwork::hosts::membership::address::{
    AddressFile, AddressSettings, HostView, Interfaces, Local, Machine, OwnAddress, Stored,
};
use networkdb::BoxError;
use networkdb::internal::NodeConfig;
use overlay_sync::kernel::host_addresses::{self, AddressWatch};
use tokio::sync::Mutex;
use tracing::warn;

use crate::state::private_file::{read_secret, write_private};

/// Documentation addresses (RFC 5737, RFC 3849). They have no routes of their own, so a lookup finds the default route.
const OUTSIDE: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// Maximum number of members whose routes are looked up.
const MEMBERS_MAX: usize = 16;

/// The interfaces of this host.
#[derive(Debug)]
struct OfKernel(Mutex<AddressWatch>);

/// The file `address.json` in a state directory.
#[derive(Debug)]
struct InDirectory(PathBuf);

#[async_trait]
impl Interfaces for OfKernel {
    fn read(&self, members: &[IpAddr]) -> Result<HostView, BoxError> {
        read_host(members.iter().copied()).map_err(|error| format!("{error:#}").into())
    }

    fn look_up(&self, name: &str) -> Vec<IpAddr> {
        let found = (name, 0).to_socket_addrs();
        found.into_iter().flatten().map(|it| it.ip()).collect()
    }

    async fn changed(&self) {
        self.0.lock().await.changed().await;
    }
}

impl AddressFile for InDirectory {
    fn read(&self) -> Stored {
        read_stored(&self.0)
    }

    fn write(&self, stored: &Stored) -> Result<(), BoxError> {
        write_stored(&self.0, stored).map_err(|error| format!("{error:#}").into())
    }

    fn remove(&self) {
        drop(std::fs::remove_file(stored_path(&self.0)));
    }
}

/// Selects the address that this host uses until the agent stops, and writes the address into the settings `node`.
pub(crate) fn select(settings: AddressSettings, node: &mut NodeConfig) -> Result<OwnAddress> {
    let watch = AddressWatch::open().context("cannot watch the addresses of this host")?;
    let dir = node.state_dir.clone();
    let machine = Machine {
        interfaces: Arc::new(OfKernel(Mutex::new(watch))),
        has_run: dir.as_ref().is_some_and(|it| it.join("node.json").exists()),
        file: dir.map(|it| Arc::new(InDirectory(it)) as _),
    };
    Ok(OwnAddress::select(settings, machine, node)?)
}

pub fn stored_path(state_dir: &Path) -> PathBuf {
    state_dir.join("address.json")
}

/// Reads the stored address. Without a valid file, the host selects its address again.
pub fn read_stored(state_dir: &Path) -> Stored {
    let path = stored_path(state_dir);
    if !path.exists() {
        return Stored::default();
    }
    let stored = read_secret("the file", &path);
    let stored = stored.and_then(|text| Ok(serde_json::from_str(&text)?));
    let mut stored = stored.unwrap_or_else(|error| {
        warn!(file = %path.display(), %error, "the stored address is ignored");
        Stored::default()
    });
    // Drop the contacts that contain a secret. Earlier releases copied such contacts from the config key `join`.
    stored.contacts.retain(|it| !has_secret(it));
    stored
}

pub fn write_stored(state_dir: &Path, stored: &Stored) -> Result<()> {
    write_private(
        &stored_path(state_dir),
        &serde_json::to_string_pretty(stored)?,
    )
}

/// Reads the addresses of this host and its routes to `members`. Members at an address of this host are ignored.
pub fn read_host(members: impl IntoIterator<Item = IpAddr>) -> Result<HostView> {
    let found = host_addresses::list().context("cannot list the addresses of this host")?;
    let addresses = found.into_iter().map(|it| Local {
        net: it.net,
        interface: it.interface,
        is_primary: it.is_primary,
        has_default_route: it.has_default_route,
    });
    let mut view = HostView {
        addresses: addresses.collect(),
        routes: Vec::new(),
        default_sources: OUTSIDE.into_iter().filter_map(source_for).collect(),
    };
    let others = members.into_iter().filter(|ip| view.find(*ip).is_none());
    let routes = others.filter_map(|ip| Some((ip, source_for(ip)?)));
    let routes = routes.filter(|(_, source)| view.find(*source).is_some());
    view.routes = routes.take(MEMBERS_MAX).collect();
    Ok(view)
}

/// Returns the source address that this host would use for packets to `to`. Sends no packet.
fn source_for(to: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = match to {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((to, 1)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_addresses_of_releases_are_read_whole() {
        let texts = [
            include_str!("../../../testkit/released/tests/9dcd6c27/inner-address.json"),
            include_str!("../../../testkit/released/tests/bb8fc22c/inner-address.json"),
            include_str!("../../../testkit/released/tests/b3d71a64/inner-address.json"),
            include_str!("../../../testkit/released/tests/f92478e3/inner-address.json"),
            include_str!("../../../testkit/released/tests/9be56385/inner-address.json"),
        ];
        let addresses = texts.map(|text| {
            let dir = tempfile::tempdir().unwrap();
            write_private(&stored_path(dir.path()), text).unwrap();
            let stored = read_stored(dir.path());
            assert_eq!(serde_json::to_string_pretty(&stored).unwrap(), text);
            stored.inner.unwrap().ip().to_string()
        });
        assert_eq!(
            addresses,
            [
                "240.0.47.226",
                "240.0.6.120",
                "240.0.19.116",
                "240.0.39.67",
                "240.0.26.100"
            ]
        );
    }
}
