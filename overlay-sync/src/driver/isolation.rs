//! Requests about isolated networks.

use std::collections::BTreeMap;
use std::time::Duration;

use networkdb::NetworkId;
use tokio::time::sleep;

use super::{DataPath, Ended, Request};
use crate::model::isolation::{Isolation, RefusedConnection};

/// Pause between two checks of a network whose definition has just changed.
const PAUSE: Duration = Duration::from_millis(10);
/// Number of checks after which the wait for the rules fails.
const LOOKS: u32 = 500;

/// The isolated networks of a host, each with its mode and the connections that it has refused.
pub(crate) type Refusals = BTreeMap<NetworkId, (Isolation, Vec<RefusedConnection>)>;

impl DataPath {
    /// Waits until the kernel has the rules of a network in the given mode, covering all records that this host knows.
    pub async fn await_rules(&self, network: &NetworkId, mode: Isolation) -> Result<(), String> {
        for _ in 0..LOOKS {
            let synced = self.query(network, Request::SyncRules).await;
            if synced.map_err(|it| it.to_string())? == mode {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
        Err("its data path has not taken the change".to_owned())
    }

    /// Returns the isolated networks of this host.
    pub async fn refusals(&self) -> Result<Refusals, Ended> {
        self.request(Request::Refusals).await
    }
}
