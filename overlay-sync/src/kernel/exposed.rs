//! The interface that the host itself has in an *exposed* network, and the name server for the host's programs.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, TcpListener, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use ipnet::IpNet;
use networkdb::NetworkId;

use super::KernelError;
use super::containers::namespace::Namespace;
pub use super::firewall::exposed::PREFIX;
use super::firewall::exposed::{guard_network, release_network};
use super::firewall::host::reconcile_forwarding;
use super::sys::socket::{RequestError, kernel_error};
use super::sys::{addresses, links, netns};
use crate::program;

/// Longest network name that fits into an interface name.
const NAME_MAX: usize = 11;

/// Runtime directory of systemd-resolved. The directory has a socket that answers while systemd-resolved runs, and a
/// subdirectory `netif` with the settings of each interface.
const RESOLVED: &str = "/run/systemd/resolve";

/// Socket of the systemd unit that configures systemd-resolved for an agent that is not root.
const HELPER: &str = "/run/networkdb-resolved.sock";

/// Timeout for the answer from [`HELPER`].
const HELPER_MAX: Duration = Duration::from_secs(10);

/// Returns the name of the interface in a network.
#[must_use]
pub fn interface_name(network: &str, id: &NetworkId) -> String {
    match network.len() <= NAME_MAX {
        true => format!("{PREFIX}{network}"),
        false => format!("{PREFIX}{network:.5}-{:.5}", id.as_str()),
    }
}

/// Brings the interface up with its addresses, unless that is already done. Sets its firewall rules first.
pub fn configure(name: &str, wanted: &[IpNet]) -> Result<(), KernelError> {
    let mut host = Namespace::host()?;
    let mut set = || {
        let link = links::get_named(&mut host.socket, name)?;
        let link = link.ok_or_else(|| RequestError::custom("it was removed"))?;
        let held = addresses::list(&mut host.socket, Some(link.index))?;
        if !link.is_up || !wanted.iter().all(|net| held.contains(&(link.index, *net))) {
            reconcile_forwarding()?;
            host.configure(name, wanted, &[], Vec::new())?;
            // Some rules name the addresses of the interface.
            reconcile_forwarding()?;
        }
        let routes = wanted
            .iter()
            .map(|net| addresses::route_with_largest_hop_limit(link.index, *net));
        host.socket.request_all(routes)
    };
    set().map_err(|error| kernel_error(format!("set up interface {name}"), error))
}

/// Lets only the host's own programs use `port`, the bridge port of a network that leads to the host's interface.
/// `None` removes this guard.
pub fn guard(network: &Path, port: Option<&str>, addresses: &[IpNet]) -> Result<(), KernelError> {
    let set = || Ok(port.map_or_else(release_network, |port| guard_network(port, addresses)));
    let done = Namespace::open(network).and_then(|it| netns::inside(it.file(), set));
    let done = done.unwrap_or_else(|error| Err(error.into()));
    done.map_err(|error| kernel_error("guard the interface of this host".to_owned(), error))
}

/// Opens the sockets of a name server at the gateway of a network, in its namespace.
pub fn open_name_server(network: &Path, gateway: IpAddr) -> io::Result<(UdpSocket, TcpListener)> {
    let open = || {
        Ok((
            UdpSocket::bind((gateway, 53))?,
            TcpListener::bind((gateway, 53))?,
        ))
    };
    netns::inside(Namespace::open(network)?.file(), open)
}

/// Makes systemd-resolved query a server for the names in `NETWORK.internal`, and for no others. Does nothing if
/// systemd-resolved is not running.
///
/// With `renew`, the settings are applied even if they look correct, because systemd-resolved does not show all of
/// them.
pub fn announce_name_server(
    interface: &str,
    server: IpAddr,
    network: &str,
    renew: bool,
) -> io::Result<()> {
    if UnixStream::connect(format!("{RESOLVED}/io.systemd.Resolve")).is_err() {
        return Ok(());
    }
    let mut host = Namespace::host().map_err(io::Error::other)?;
    let link = links::get_named(&mut host.socket, interface).ok().flatten();
    let link = link.ok_or_else(|| io::Error::other(format!("interface {interface} is missing")))?;
    let domain = format!("~{network}.internal");
    let held = fs::read_to_string(format!("{RESOLVED}/netif/{}", link.index)).unwrap_or_default();
    if !renew && held.contains(&format!("SERVERS={server}")) && held.contains(&domain) {
        return Ok(());
    }
    let Ok(mut helper) = UnixStream::connect(HELPER) else {
        let settings = [
            ("default-route", "no"),
            ("dnsovertls", "no"),
            ("domain", &domain),
            ("dns", &server.to_string()),
        ];
        return settings
            .iter()
            .try_for_each(|(setting, value)| resolvectl([setting, interface, value]));
    };
    helper.set_read_timeout(Some(HELPER_MAX))?;
    writeln!(
        helper,
        "{} {server} {network}",
        interface.strip_prefix(PREFIX).unwrap_or(interface)
    )?;
    let mut answer = String::new();
    helper.take(1_024).read_to_string(&mut answer)?;
    match answer.trim() {
        "ok" => Ok(()),
        error => Err(io::Error::other(format!("resolvectl: {error}"))),
    }
}

fn resolvectl(args: [&str; 3]) -> io::Result<()> {
    let path = program::find("resolvectl")
        .ok_or_else(|| io::Error::other("resolvectl is not installed"))?;
    let output = program::output(program::command(&path).args(args), "")?;
    let error = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(()),
        false => Err(io::Error::other(format!("resolvectl: {}", error.trim()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_with_one_start_get_different_interfaces() {
        let name = |network, id| interface_name(network, &NetworkId::new(id).unwrap());
        assert_eq!(name("shop_public", "0123456"), "ndb-shop_public");
        assert_eq!(name("shop_backend", "0123456"), "ndb-shop_-01234");
        assert_eq!(name("shop_backups", "789abcd"), "ndb-shop_-789ab");
    }
}
