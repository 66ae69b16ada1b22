//! Connects containers to the bridges of networks.
//!
//! A container gets one end of a veth pair. The other end, its *port*, is in the namespace of the bridge. The kernel
//! removes both ends when the container's namespace is destroyed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Arc, OnceLock};

use ipnet::IpNet;
use netlink_packet_route::link::{InfoKind, LinkAttribute};
use rustix::io::Errno;

pub use super::kept::Kept;
use crate::kernel::KernelError;
use crate::kernel::sys::links::{self, ContainerEnd, LOOPBACK, Link};
use crate::kernel::sys::netns::{self, HostView, NamespaceId};
use crate::kernel::sys::socket::{RequestError, Socket, kernel_error};
use crate::kernel::sys::{addresses, tc};
use crate::model::mac::Mac;

/// Prefix of the names of interfaces in containers. A number follows it.
const INTERFACE: &str = "eth";

/// Limit on the interfaces of a container.
const INTERFACES_MAX: u32 = 100;

/// An open network namespace. The namespace exists at least as long as this value.
#[derive(Debug)]
pub struct Namespace {
    kept: Arc<Kept>,
    pub(in crate::kernel) socket: Socket,
}

/// Interface of a container.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Interface {
    /// Name of the other end, which is a port of the bridge.
    pub port: String,
    /// MAC address.
    pub mac: Mac,
    /// Addresses, with the prefix lengths of their subnets.
    pub addresses: Vec<IpNet>,
    /// Gateways of the default routes. They have no effect if the container has a default route already.
    pub gateways: Vec<IpAddr>,
}

impl Namespace {
    /// Opens a namespace, for example `/run/netns/NAME` or `/proc/PID/ns/net`.
    pub fn open(path: &Path) -> io::Result<Self> {
        let Some(kept) = Kept::find(NamespaceId::of(path)?) else {
            return netns::inside(&Self::open_file(path)?, Self::current);
        };
        let socket = kept.socket(|| netns::inside(&kept.file, Socket::open))?;
        Ok(Self { kept, socket })
    }

    /// Opens a namespace that may have ended. Returns `None` only if the path leads to no namespace.
    pub fn open_if_present(path: &Path) -> Result<Option<Self>, KernelError> {
        let error = match Self::open(path) {
            Ok(namespace) => return Ok(Some(namespace)),
            Err(error) => error,
        };
        match Errno::from_io_error(&error) {
            // `/proc` returns `ESRCH` while a process exits.
            Some(Errno::NOENT | Errno::SRCH) => Ok(None),
            // An unmounted namespace leaves an ordinary file, which `open_file` refuses.
            None if error.kind() == ErrorKind::InvalidInput => Ok(None),
            _ => Err(kernel_error(
                format!("open {}", path.display()),
                error.into(),
            )),
        }
    }

    /// Returns a value that keeps the namespace open, so that [`Namespace::open`] reuses its sockets.
    #[must_use]
    pub fn keep(self) -> Arc<Kept> {
        self.kept
    }

    fn open_file(path: &Path) -> io::Result<File> {
        let file = File::open(path)?;
        if !netns::is_namespace(&file)? {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                "not a network namespace; one that is mounted for other processes only is at /proc/PID/ns/net",
            ));
        }
        Ok(file)
    }

    /// Opens the namespace of this process. The calling thread may be in another one.
    pub(in crate::kernel) fn of_process() -> io::Result<Self> {
        static HOST: OnceLock<Arc<Kept>> = OnceLock::new();
        let path = Path::new("/proc/self/ns/net");
        // Avoid entering the namespace if this thread is already in it, because a process may lack the right to do so.
        let host = match NamespaceId::of(path)? == NamespaceId::of(netns::CURRENT.as_ref())? {
            true => Self::current()?,
            false => Self::open(path)?,
        };
        HOST.get_or_init(|| Arc::clone(&host.kept));
        Ok(host)
    }

    /// Creates a namespace without a file.
    pub fn create() -> io::Result<Self> {
        netns::with_new(Self::current)
    }

    fn current() -> io::Result<Self> {
        let kept = Kept::current()?;
        let socket = kept.socket(Socket::open)?;
        Ok(Self { kept, socket })
    }

    /// Returns the file that refers to the namespace.
    #[must_use]
    pub fn file(&self) -> &File {
        &self.kept.file
    }

    /// Returns what identifies the namespace while it exists.
    pub fn id(&self) -> io::Result<NamespaceId> {
        Ok(self.kept.id)
    }

    /// Starts a program in the namespace, with its own host name and files in `/etc`.
    pub fn spawn(&self, view: &HostView, command: &mut Command) -> io::Result<Child> {
        netns::spawn(self.file(), view, command)
    }

    /// Connects to a TCP server that is reachable from the namespace.
    pub fn connect_tcp(&self, server: SocketAddr) -> io::Result<TcpStream> {
        netns::inside(self.file(), || TcpStream::connect(server))
    }

    /// Returns the names of the ports of a bridge.
    pub fn ports(&mut self, bridge: &str) -> Result<BTreeSet<String>, KernelError> {
        let mut list = || {
            let bridge = links::get_named(&mut self.socket, bridge)?;
            let links = links::list(&mut self.socket, InfoKind::Veth)?.into_iter();
            let is_port = |link: &Link| bridge.as_ref().is_some_and(|it| it.index == link.master);
            Ok(links.filter(is_port).map(|link| link.name).collect())
        };
        list().map_err(|error| kernel_error(format!("list the ports of {bridge}"), error))
    }

    /// Connects a container to a bridge in this namespace, and returns the name of the new interface: `name`, or else
    /// the first free one of `eth0`, `eth1` and so on. The interface has the MTU of the bridge.
    pub fn connect(
        &mut self,
        bridge: &str,
        container: &mut Self,
        interface: &Interface,
        name: Option<&str>,
    ) -> Result<String, KernelError> {
        let connected = self.try_connect(bridge, container, interface, name);
        connected.map_err(|error| {
            // Remove the port, so that the failed attempt leaves nothing behind.
            drop(self.disconnect(&interface.port));
            kernel_error(format!("connect a container to {bridge}"), error)
        })
    }

    fn try_connect(
        &mut self,
        bridge: &str,
        container: &mut Self,
        interface: &Interface,
        name: Option<&str>,
    ) -> Result<String, RequestError> {
        let found = links::get_named(&mut self.socket, bridge)?;
        let bridge = found.ok_or_else(|| RequestError::custom("the bridge does not exist"))?;
        let name = name.map_or_else(|| container.free_name(), |it| Ok(it.to_owned()))?;
        let end = ContainerEnd {
            name: &name,
            mac: interface.mac,
            namespace: container.file().as_fd(),
        };
        self.socket
            .request(links::connect_container(&interface.port, &bridge, &end))?;
        // Stop the port from getting a link-local address now, while the port has no carrier and so no address.
        // Removing the address later would be slow, because the kernel then searches all tracked connections.
        if let Some(port) = links::get_named(&mut self.socket, &interface.port)? {
            self.socket
                .request(addresses::without_link_local(port.index))?;
            tc::prepare(&mut self.socket, port.index);
        }
        container.configure(&name, &interface.addresses, &interface.gateways, Vec::new())?;
        Ok(name)
    }

    /// Connects the host to a bridge in this namespace. A container engine later moves the host's new interface into a
    /// container, and configures the interface.
    pub fn connect_host(
        &mut self,
        bridge: &str,
        host: &Self,
        interface: &Interface,
        name: &str,
    ) -> Result<(), KernelError> {
        let mut connect = || {
            let found = links::get_named(&mut self.socket, bridge)?;
            let bridge = found.ok_or_else(|| RequestError::custom("the bridge does not exist"))?;
            let end = ContainerEnd {
                name,
                mac: interface.mac,
                namespace: host.file().as_fd(),
            };
            let request = links::connect_container(&interface.port, &bridge, &end);
            self.socket.request(request)?;
            if let Some(port) = links::get_named(&mut self.socket, &interface.port)? {
                tc::prepare(&mut self.socket, port.index);
            }
            Ok(())
        };
        connect().map_err(|error| kernel_error(format!("connect {name} to {bridge}"), error))
    }

    /// Returns the name of the interface with a MAC address, `None` if there is none.
    pub fn interface_with(&mut self, mac: Mac) -> Option<String> {
        let links = links::list(&mut self.socket, InfoKind::Veth).unwrap_or_default();
        let mut links = links.into_iter();
        let found = links.find(|link| link.mac() == Some(mac))?;
        Some(found.name)
    }

    /// Returns the addresses of the interface with a MAC address; `None` if that interface is missing or down.
    pub fn addresses_with(&mut self, mac: Mac) -> Result<Option<Vec<IpNet>>, KernelError> {
        let mut read = || {
            let mut links = links::list(&mut self.socket, InfoKind::Veth)?.into_iter();
            let link = links.find(|it| it.is_up && it.mac() == Some(mac));
            link.map(|it| addresses::list(&mut self.socket, Some(it.index)))
                .transpose()
        };
        let held = read().map_err(|error| kernel_error("read the addresses".to_owned(), error))?;
        Ok(held.map(|all| all.into_iter().map(|(_, net)| net).collect()))
    }

    /// Brings an interface of this namespace up, with its addresses and default routes.
    pub(in crate::kernel) fn configure(
        &mut self,
        name: &str,
        nets: &[IpNet],
        gateways: &[IpAddr],
        attributes: Vec<LinkAttribute>,
    ) -> Result<(), RequestError> {
        let link = links::get_named(&mut self.socket, name)?;
        let link = link.ok_or_else(|| RequestError::custom("the interface was removed"))?;
        if nets.iter().any(|net| net.addr().is_ipv6()) {
            let key = format!("ipv6/conf/{name}/disable_ipv6");
            netns::inside(self.file(), || netns::set_sysctl(&key, "0"))?;
        }
        let mut requests = vec![
            links::set_up(LOOPBACK, Vec::new()),
            links::set_up(link.index, attributes),
        ];
        requests.extend(
            nets.iter()
                .map(|net| addresses::add_address(link.index, *net)),
        );
        requests.extend(gateways.iter().map(|gateway| {
            addresses::default_route(link.index, *gateway).ignoring(&[Errno::EXIST])
        }));
        self.socket.request_all(requests)
    }

    /// Brings the loopback device up.
    pub fn set_loopback_up(&mut self) -> Result<(), KernelError> {
        let request = links::set_up(LOOPBACK, Vec::new());
        let done = self.socket.request(request);
        done.map_err(|error| kernel_error("bring the loopback device up".to_owned(), error))
    }

    /// Returns true if an interface with a name exists.
    pub fn has_interface(&mut self, name: &str) -> Result<bool, KernelError> {
        Ok(self.mtu_of(name)?.is_some())
    }

    /// Moves an interface that another program has created in this namespace into a container, and returns its new
    /// name. `interface.port` is its current name.
    pub fn move_into(
        &mut self,
        container: &mut Self,
        interface: &Interface,
    ) -> Result<String, KernelError> {
        let port = &interface.port;
        let mut moved = || {
            let link = links::get_named(&mut self.socket, port)?;
            let link = link.ok_or_else(|| RequestError::custom("the interface does not exist"))?;
            let name = container.free_name()?;
            let request = links::move_to(link.index, &name, container.file().as_fd());
            self.socket.request(request)?;
            let mac = LinkAttribute::Address(interface.mac.bytes().to_vec());
            let nets = &interface.addresses;
            let gateways = &interface.gateways;
            container.configure(&name, nets, gateways, vec![mac])?;
            Ok(name)
        };
        moved().map_err(|error| kernel_error(format!("move {port} into a container"), error))
    }

    /// Reverses [`move_into`](Self::move_into). Does nothing if the container has no such interface.
    pub fn move_back(
        &mut self,
        container: &mut Self,
        name: &str,
        port: &str,
    ) -> Result<(), KernelError> {
        let found = links::get_named(&mut container.socket, name);
        let moved = found.and_then(|found| match found {
            Some(link) => {
                let request = links::move_to(link.index, port, self.file().as_fd());
                container.socket.request(request)
            }
            None => Ok(()),
        });
        moved.map_err(|error| kernel_error(format!("take {port} from a container"), error))
    }

    /// Returns the first name that no interface has.
    fn free_name(&mut self) -> Result<String, RequestError> {
        let links = links::list_all(&mut self.socket)?;
        let is_free = |name: &String| links.iter().all(|link| link.name != *name);
        let mut names = (0..INTERFACES_MAX).map(|number| format!("{INTERFACE}{number}"));
        let free = names.find(is_free);
        free.ok_or_else(|| RequestError::custom("the container has too many interfaces"))
    }

    /// Removes a port and the interface of its container. Does nothing if the port does not exist.
    pub fn disconnect(&mut self, port: &str) -> Result<(), KernelError> {
        let removed = links::remove_named(&mut self.socket, port);
        removed.map_err(|error| kernel_error(format!("remove link {port}"), error))
    }
}
