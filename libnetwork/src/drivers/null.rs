//! The network `none`: containers have nothing but the loopback device.

use async_trait::async_trait;
use networkdb::{Key, NetworkId};
use overlay_sync::kernel::container::Namespace;

use super::{Driver, Network, blocking, built_in, is_running};
use crate::drivers::attach_error::{AttachError, DetachError};
use crate::model::endpoint::Endpoint;

/// Name of the only interface.
const LOOPBACK: &str = "lo";

/// Connects containers to nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct Null;

#[async_trait]
impl Driver for Null {
    fn name(&self) -> &str {
        "null"
    }

    async fn find_network(&self, id_or_name: &str) -> Result<Option<Network>, AttachError> {
        Ok(built_in("none", self.name(), id_or_name))
    }

    async fn connect(
        &self,
        _: &Network,
        _: &Endpoint,
        mut container: Namespace,
    ) -> Result<String, AttachError> {
        blocking(move || container.set_loopback_up()).await?;
        Ok(LOOPBACK.to_owned())
    }

    async fn disconnect(&self, _: &NetworkId, _: &Key) -> Result<(), DetachError> {
        Ok(())
    }

    async fn is_connected(&self, _: &Network, endpoint: &Endpoint) -> Result<bool, AttachError> {
        Ok(is_running(endpoint))
    }
}
