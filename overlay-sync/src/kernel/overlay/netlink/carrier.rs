//! Selects the *carrier* of a network: the namespace in which its VXLAN devices have their UDP socket. This is the
//! host's namespace for an unencrypted network, and WireGuard's namespace for an encrypted one.

use networkdb::NetworkId;

use super::super::devices::Carrier;
use super::{NetlinkKernel, read_operation};
use crate::kernel::KernelError;
use crate::kernel::sys::links::{self, Link};
use crate::kernel::sys::netns;
use crate::kernel::sys::socket::kernel_error;
use crate::kernel::wireguard::WireGuard;

impl NetlinkKernel {
    /// Returns the WireGuard device of this host, which carries the encrypted networks from now on. Call it after
    /// [`Self::with_shim`] and [`Self::behind_nat`].
    pub fn wireguard(&mut self) -> WireGuard {
        let new = || WireGuard::new(self.namespaces.clone(), self.translated.is_some());
        self.wireguard.get_or_insert_with(new).clone()
    }

    /// Returns the namespace for the sockets of a network's devices.
    pub(super) fn carrier(&self, network: &NetworkId) -> Result<Carrier, KernelError> {
        let translated = self.translated;
        match self.wireguard.as_ref().filter(|it| it.carries(network)) {
            Some(wireguard) => Ok(Carrier::WireGuard(wireguard.namespace()?)),
            None => Ok(Carrier::Host { translated }),
        }
    }

    /// Returns the VXLAN devices of a network whose sockets are in the namespace of WireGuard. If `is_carried` is
    /// false, returns its other VXLAN devices.
    fn carried(&mut self, network: &NetworkId, is_carried: bool) -> Result<Vec<Link>, KernelError> {
        let to_error = |error| kernel_error(read_operation(network), error);
        let isolated = self.namespaces.open(&netns::wireguard_name());
        let isolated = isolated.map_err(|error| to_error(error.into()))?;
        let Some(isolated) = isolated else {
            return Ok(Vec::new());
        };
        let Some(namespace) = self.namespace(network)? else {
            return Ok(Vec::new());
        };
        let mut found = Vec::new();
        for link in namespace.vxlans(network).map_err(to_error)?.into_values() {
            if namespace.is_carried(&link, &isolated).map_err(to_error)? == is_carried {
                found.push(link);
            }
        }
        Ok(found)
    }

    /// Implements [`Kernel::set_encrypted`](super::Kernel::set_encrypted).
    pub(super) fn select_carrier(
        &mut self,
        network: &NetworkId,
        is_encrypted: bool,
    ) -> Result<(), KernelError> {
        if !is_encrypted && !self.carried(network, true)?.is_empty() {
            return Err(KernelError::Encrypted(network.clone()));
        }
        if !is_encrypted && self.translated.is_some_and(crate::relay::is_inner) {
            return Err(KernelError::Refused {
                operation: format!("start the plain network {network}"),
                reason: "the other hosts reach this one only through WireGuard".to_owned(),
                errno: 0,
            });
        }
        match &self.wireguard {
            Some(wireguard) => wireguard.set_carried(network, is_encrypted),
            None if is_encrypted => return Err(KernelError::NoEncryption(network.clone())),
            None => {}
        }
        if is_encrypted {
            self.carrier(network)?;
            for link in self.carried(network, false)? {
                let operation = format!("remove the plain device of network {network}");
                let namespace = self.namespace(network)?;
                let removed = namespace.map(|it| it.socket.request(links::remove(link.index)));
                removed
                    .transpose()
                    .map_err(|error| kernel_error(operation, error))?;
            }
        }
        Ok(())
    }
}
