//! The network `host`: containers use the interfaces of the host.

use async_trait::async_trait;
use networkdb::{Key, NetworkId};
use overlay_sync::kernel::container::Namespace;

use super::{Driver, Network, built_in, is_running};
use crate::drivers::attach_error::{AttachError, DetachError};
use crate::model::endpoint::Endpoint;

/// Leaves containers in the network namespace of the host.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostNetwork;

#[async_trait]
impl Driver for HostNetwork {
    fn name(&self) -> &str {
        "host"
    }

    fn is_host(&self) -> bool {
        true
    }

    async fn find_network(&self, id_or_name: &str) -> Result<Option<Network>, AttachError> {
        Ok(built_in("host", self.name(), id_or_name))
    }

    async fn connect(
        &self,
        _: &Network,
        _: &Endpoint,
        _: Namespace,
    ) -> Result<String, AttachError> {
        Ok(String::new())
    }

    async fn disconnect(&self, _: &NetworkId, _: &Key) -> Result<(), DetachError> {
        Ok(())
    }

    async fn is_connected(&self, _: &Network, endpoint: &Endpoint) -> Result<bool, AttachError> {
        Ok(is_running(endpoint))
    }
}
