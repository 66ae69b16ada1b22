//! Reads and changes the MTU of the veth pairs of running containers.

use netlink_packet_route::link::{InfoKind, LinkAttribute};

use super::namespace::Namespace;
use crate::kernel::KernelError;
use crate::kernel::sys::links;
use crate::kernel::sys::socket::{RequestError, kernel_error};

impl Namespace {
    /// Returns the MTU of a link, `None` if it does not exist.
    pub fn mtu_of(&mut self, name: &str) -> Result<Option<u32>, KernelError> {
        let found = links::get_named(&mut self.socket, name);
        let found = found.map_err(|error| kernel_error(format!("find link {name}"), error))?;
        Ok(found.map(|link| link.mtu))
    }

    /// Returns the port of a bridge in this namespace that leads to a container, `None` if there is none.
    pub fn port_to(
        &mut self,
        bridge: &str,
        container: &mut Self,
    ) -> Result<Option<String>, KernelError> {
        let mut find = || -> Result<_, RequestError> {
            let Some(bridge) = links::get_named(&mut self.socket, bridge)? else {
                return Ok(None);
            };
            for inner in links::list(&mut container.socket, InfoKind::Veth)? {
                let port = links::get_index(&mut self.socket, inner.peer)?;
                let port = port.filter(|it| it.master == bridge.index && it.peer == inner.index);
                // Also compare the namespace, because a container can create links with the same indices as another
                // container's pair.
                if let Some(port) = port
                    && port.peer_namespace
                        == links::namespace_number(&mut self.socket, container.file())?
                {
                    return Ok(Some(port.name));
                }
            }
            Ok(None)
        };
        find().map_err(|error| kernel_error(format!("list the ports of {bridge}"), error))
    }

    /// Sets the MTU of a port in this namespace and of the port's other end in a container. The port is changed last,
    /// so a port with the new MTU proves that both ends have it. Does nothing if the port does not exist.
    pub fn set_pair_mtu(
        &mut self,
        port: &str,
        container: &mut Self,
        mtu: u32,
    ) -> Result<(), KernelError> {
        let mut set = || {
            let Some(port) = links::get_named(&mut self.socket, port)? else {
                return Ok(());
            };
            let inner = links::get_index(&mut container.socket, port.peer)?;
            let inner = inner.filter(|inner| inner.peer == port.index);
            let moved = || RequestError::custom("its other end is not in the container");
            let index = inner.ok_or_else(moved)?.index;
            let set_mtu = |index| links::change(index, LinkAttribute::Mtu(mtu));
            container.socket.request(set_mtu(index))?;
            self.socket.request(set_mtu(port.index))
        };
        set().map_err(|error| kernel_error(format!("set the MTU of {port} to {mtu}"), error))
    }
}
