//! Starts networks, and applies changes of their configurations and of the underlay.
//!
//! A configuration that would cut off running containers is refused: the previous one stays, and the new one is tried
//! again until it can be applied.

use std::time::Instant;

use networkdb::NetworkId;
use tracing::{error, info, warn};

use super::network::{Network, RefusedConfig, Setup};
use super::services::Balancing;
use super::sources::leases_in;
use super::{AttachedNetwork, Reconciler};
use crate::desired::Underlay;
use crate::kernel::{Kernel, KernelError};
use crate::model::network::NetworkConfig;

impl<K: Kernel> Reconciler<K> {
    /// Starts or reconfigures the data path of an attached network. Returns true if it has started, so that the caller
    /// must pass all records of the network.
    pub fn attach(&mut self, network: &NetworkId, config: Option<NetworkConfig>) -> bool {
        let now = self.clock.now();
        let Some(config) = config else {
            // A deleted configuration changes nothing: a running data path keeps the last one.
            let entry = self.networks.entry(network.clone());
            entry.or_insert(AttachedNetwork::Unconfigured);
            return false;
        };
        match self.configure(network, config.clone(), now) {
            Ok(()) => {
                let running = self.running_network(network);
                if running.is_some_and(|running| running.refused.take().is_some()) {
                    info!(%network, "network configuration applied");
                }
            }
            Err(reason) => self.refuse(network, config, reason, now),
        }
        self.started.remove(network)
    }

    /// Returns the networks that have started since the last call, after a change of the underlay. The caller must pass
    /// all their records.
    #[must_use]
    pub(crate) fn take_started(&mut self) -> Vec<NetworkId> {
        std::mem::take(&mut self.started).into_iter().collect()
    }

    /// Returns the networks whose latest configuration is not used, with the reasons.
    #[must_use]
    pub(crate) fn refused_configs(&self) -> Vec<(NetworkId, String)> {
        let reason = |entry: &AttachedNetwork| match entry {
            AttachedNetwork::Running(network) => Some(network.refused.as_ref()?.reason.clone()),
            AttachedNetwork::Refused { reason, .. } => Some(reason.clone()),
            AttachedNetwork::Unconfigured => None,
        };
        let networks = self.networks.iter();
        networks
            .filter_map(|(id, entry)| Some((id.clone(), reason(entry)?)))
            .collect()
    }

    /// Switches a network back to its published configuration if this host's configuration would cut off containers.
    /// That happens when an agent restarts with a changed configuration. Call this as soon as all records are known.
    pub(crate) fn keep_published(&mut self, id: &NetworkId, published: &NetworkConfig) {
        let now = self.clock.now();
        let Some(network) = self.running_network(id) else {
            return;
        };
        let current = network.config.clone();
        let Some(cut_off) = network.overlay.cut_off_between(published, &current) else {
            return;
        };
        match self.configure(id, published.clone(), now) {
            Ok(()) => self.refuse(id, current, cut_off.to_string(), now),
            Err(reason) => {
                warn!(network = %id, %cut_off, reason, "the configuration of this host and the published one cut off containers");
            }
        }
    }

    /// Remembers why a configuration is not used, and logs it once.
    fn refuse(&mut self, id: &NetworkId, config: NetworkConfig, reason: String, now: Instant) {
        let retry_at = now + self.settings.timing.full_sync_interval;
        let is_known = match self.networks.get_mut(id) {
            Some(AttachedNetwork::Running(network)) => {
                let refused = RefusedConfig {
                    config,
                    reason: reason.clone(),
                    retry_at,
                };
                let before = network.refused.replace(refused);
                before.is_some_and(|before| before.reason == reason)
            }
            Some(AttachedNetwork::Unconfigured | AttachedNetwork::Refused { .. }) | None => {
                let refused = AttachedNetwork::Refused {
                    config,
                    reason: reason.clone(),
                };
                let before = self.networks.insert(id.clone(), refused);
                matches!(before, Some(AttachedNetwork::Refused { reason: before, .. }) if before == reason)
            }
        };
        if !is_known {
            error!(network = %id, reason, "network configuration refused, data path unchanged");
        }
    }

    /// Tries refused configurations of running networks again.
    pub(super) fn retry_refused_configs(&mut self) {
        let now = self.clock.now();
        let running = self.running_networks();
        let due = running.filter_map(|(id, network)| {
            let refused = network.refused.as_ref();
            let refused = refused.filter(|refused| now >= refused.retry_at)?;
            Some((id.clone(), refused.config.clone()))
        });
        for (id, config) in due.collect::<Vec<_>>() {
            self.attach(&id, Some(config));
        }
    }

    /// Reads the MTU of the underlay again, and reconfigures the networks whose underlay has changed. A network that
    /// was refused because the MTU was too small may start now.
    ///
    /// This is called often: for each link of the host, including the link of each container with external access.
    pub(super) fn apply_underlay_change(&mut self) {
        let now = self.clock.now();
        if self.networks.is_empty() {
            return;
        }
        self.fast.schedule(now);
        // An error is ignored here, because `configure` below reports it for each network.
        let underlay = self.underlay().ok();
        let mut configs = Vec::new();
        for (id, entry) in &mut self.networks {
            match entry {
                AttachedNetwork::Running(network)
                    if network.refused.is_none()
                        && Some(&network.underlay) == underlay.as_ref() => {}
                AttachedNetwork::Running(network) => {
                    configs.push((id.clone(), network.config.clone()));
                    if let Some(refused) = &mut network.refused {
                        refused.retry_at = now;
                    }
                }
                AttachedNetwork::Refused { config, .. } => {
                    configs.push((id.clone(), config.clone()));
                }
                AttachedNetwork::Unconfigured => {}
            }
        }
        for (id, config) in configs {
            if let Err(reason) = self.configure(&id, config.clone(), now) {
                let running = self.running_network(&id);
                // Do not overwrite a refused configuration that is waiting for its retry.
                if running.is_none_or(|running| running.refused.is_none()) {
                    self.refuse(&id, config, reason, now);
                }
            }
        }
    }

    fn configure(
        &mut self,
        id: &NetworkId,
        config: NetworkConfig,
        now: Instant,
    ) -> Result<(), String> {
        let secured = self.set_encrypted(id, config.encrypted);
        secured.map_err(|error| error.to_string())?;
        let underlay = self.underlay().map_err(|error| error.to_string())?;
        self.check_ports(id, &config, &underlay)?;
        if let Some(network) = self.running_network(id) {
            let done = network.reconfigure(config, underlay, now);
            return done.map_err(|error| error.to_string());
        }
        let is_balanced = self.balancing == Balancing::On;
        if !is_balanced {
            self.clear_services(id);
        }
        let setup = Setup {
            config,
            underlay,
            timing: self.settings.timing,
            node: self.settings.node.clone(),
            is_balanced,
        };
        let mut network =
            Network::new(id.clone(), setup, now).map_err(|error| error.to_string())?;
        network.sources.leases = self.source_leases.as_ref().map(|all| leases_in(all, id));
        network.define_services(self.defined.get(id), now);
        let features = self.features.get(id).copied().unwrap_or_default();
        network.set_multicast(features.multicast, now);
        if let Some(mode) = &features.isolation {
            network.set_isolation(*mode, now);
        }
        network.sources.has_discovery = features.discovery;
        network.set_present_hosts(&self.present_hosts, now);
        info!(network = %id, "data path started");
        self.networks
            .insert(id.clone(), AttachedNetwork::Running(Box::new(network)));
        self.started.insert(id.clone());
        Ok(())
    }

    /// Selects the encrypted or the plain path for a network's packets. Once encryption is on, no cleartext packet
    /// leaves, even if the rest of the configuration is refused. Encryption of a running network cannot be turned off.
    fn set_encrypted(&mut self, id: &NetworkId, is_encrypted: bool) -> Result<(), KernelError> {
        self.fast.schedule(self.clock.now());
        if let Some(network) = self.running_network(id) {
            if network.is_encrypted && !is_encrypted {
                return Err(KernelError::Encrypted(id.clone()));
            }
            network.is_encrypted = is_encrypted;
        }
        self.kernel.set_encrypted(id, is_encrypted)
    }

    /// Refuses a configuration whose MTU is too large for the interface of a running container on this host.
    fn check_ports(
        &mut self,
        id: &NetworkId,
        config: &NetworkConfig,
        underlay: &Underlay,
    ) -> Result<(), String> {
        let Some(network) = self.running_network(id) else {
            return Ok(());
        };
        let before = network.config.effective_mtu(underlay);
        let after = config.effective_mtu(underlay);
        if after <= before || !network.overlay.has_local_endpoints() {
            return Ok(());
        }
        let smallest = self.kernel.smallest_port(id);
        match smallest.map_err(|error| error.to_string())? {
            Some((mtu, name)) if mtu < after => Err(format!(
                "it would cut off running containers: they would get packets of {after} bytes, and interface {name} of a \
                 container takes {mtu}; raise its MTU first"
            )),
            Some(_) | None => Ok(()),
        }
    }

    fn underlay(&mut self) -> Result<Underlay, KernelError> {
        Ok(Underlay {
            local: self.settings.local,
            mtu: self.kernel.underlay_mtu(self.settings.local)?,
            port: self.settings.port,
            flavour: self.settings.flavour,
            probes: self.settings.probes,
        })
    }
}
