//! Passes the access fields of records to the isolated networks, and reads the connections that their rules refused.

use std::collections::BTreeMap;

use networkdb::{Key, NetworkId};

use super::{QueryError, Reconciler, require_running, running_mut};
use crate::kernel::Kernel;
use crate::model::isolation::{Access, Isolation, RefusedConnection};

impl<K: Kernel> Reconciler<K> {
    /// Reads the identity and the admitted clients from the value of a record. Call it before the record itself is set.
    pub(crate) fn set_access(&mut self, network: &NetworkId, key: &Key, value: &[u8]) {
        if let Some(network) = self.running_network(network) {
            network.rules.set_access(key, Access::of_record(value));
        }
    }

    /// Returns the access fields to publish in the balancer's own records.
    pub(crate) fn balancer_access(&mut self, network: &NetworkId) -> Option<Access> {
        self.running_network(network)?.rules.balancer_access()
    }

    /// Syncs the rules of a network with its records now, and returns the network's mode of isolation.
    pub(crate) fn sync_rules(&mut self, network: &NetworkId) -> Result<Isolation, QueryError> {
        let running = require_running(&mut self.networks, network)?;
        running.sync_rules(&mut self.kernel, &self.clock, false)?;
        Ok(running.rules.mode.unwrap_or_default())
    }

    /// Returns the isolated networks, each with its mode and the connections that it has refused.
    pub(crate) fn refusals(&mut self) -> BTreeMap<NetworkId, (Isolation, Vec<RefusedConnection>)> {
        let mut all = BTreeMap::new();
        for (id, network) in running_mut(&mut self.networks) {
            if let Some(mode) = network.rules.mode.filter(|it| !it.is_off()) {
                network
                    .rules
                    .read_refused(&mut self.kernel, id, self.clock.now());
                let refused = network.rules.refused.keys().cloned();
                all.insert(id.clone(), (mode, refused.collect()));
            }
        }
        all
    }
}
