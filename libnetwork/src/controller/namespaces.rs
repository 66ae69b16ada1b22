//! Access to the network namespaces of containers. Simulations replace it.

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::Path;

use async_trait::async_trait;
use overlay_sync::Mac;
use overlay_sync::kernel::netns::NamespaceId;

use super::{AttachError, Endpoint};
use crate::drivers::{Driver, Network, open};

/// The network namespaces of a host.
#[async_trait]
pub trait Namespaces: fmt::Debug + Send + Sync {
    /// Returns what identifies the file at a path, `None` if there is none.
    fn id(&self, path: &Path) -> Option<NamespaceId>;

    /// Does the same, and checks that the file is a namespace that can be entered.
    fn open(&self, path: &Path) -> Result<NamespaceId, AttachError>;

    /// Returns the name of the interface with a MAC address, `None` if the namespace has none or has ended.
    fn interface_with(&self, path: &Path, mac: Mac) -> Option<String>;

    /// Creates the interface of an endpoint in its namespace, and returns its name.
    async fn connect(
        &self,
        driver: &dyn Driver,
        network: &Network,
        endpoint: &Endpoint,
    ) -> Result<String, AttachError>;
}

/// The namespaces of the kernel.
#[derive(Debug)]
pub(super) struct OfKernel;

#[async_trait]
impl Namespaces for OfKernel {
    fn id(&self, path: &Path) -> Option<NamespaceId> {
        NamespaceId::of(path).ok()
    }

    fn open(&self, path: &Path) -> Result<NamespaceId, AttachError> {
        Ok(open(path)?.1)
    }

    fn interface_with(&self, path: &Path, mac: Mac) -> Option<String> {
        open(path).ok()?.0.interface_with(mac)
    }

    async fn connect(
        &self,
        driver: &dyn Driver,
        network: &Network,
        endpoint: &Endpoint,
    ) -> Result<String, AttachError> {
        let (container, id) = open(&endpoint.namespace)?;
        // A reserved endpoint is in the namespace of the host, which has another id after a reboot.
        if !endpoint.is_starting && !endpoint.is_in(&id) {
            return Err(AttachError::Namespace {
                path: endpoint.namespace.clone(),
                error: io::Error::new(ErrorKind::NotFound, "the container has ended"),
            });
        }
        driver.connect(network, endpoint, container).await
    }
}
