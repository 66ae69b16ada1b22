//! Implements the trait `Machine` for a real agent, as opposed to a simulation.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use async_trait::async_trait;

use super::{ConfigFile, Losses, Machine, datapath, firewall, limits, ways};
use crate::findings::facts::{DataPathFacts, Facts, KernelFacts, MachineFacts, WayFacts};
use crate::parts::Parts;
use crate::process::heap::Heap;
use crate::settings::address::stored_path;

/// The kernel, the files and the parts of this agent.
#[derive(Debug)]
pub(crate) struct System {
    parts: Parts,
    losses: Losses,
    config: Option<ConfigFile>,
    /// True if the state directory has had the file with the address during this run.
    had_address: bool,
    data_path: datapath::Inspector,
    firewall: firewall::Inspector,
    limits: limits::Inspector,
    ways: ways::Inspector,
    heap: Heap,
}

impl System {
    pub(crate) fn new(parts: &Parts, losses: &Option<Losses>, config: Option<ConfigFile>) -> Self {
        Self {
            parts: parts.clone(),
            losses: losses.clone().unwrap_or_default(),
            config,
            had_address: losses
                .as_ref()
                .is_some_and(|it| stored_path(&it.dir).exists()),
            data_path: datapath::Inspector::default(),
            firewall: firewall::Inspector::default(),
            limits: limits::Inspector::default(),
            ways: ways::Inspector::default(),
            heap: Heap::default(),
        }
    }

    fn lost_address(&mut self) -> Option<PathBuf> {
        let path = self
            .parts
            .has_state_dir
            .then(|| stored_path(&self.losses.dir))?;
        let exists = path.try_exists().ok()?;
        self.had_address |= exists;
        (self.had_address && !exists).then_some(path)
    }
}

#[async_trait]
impl Machine for System {
    async fn read_data_path(&mut self, hosts: usize, is_full: bool) -> Option<DataPathFacts> {
        let source = self.parts.data_path.as_ref()?;
        Some(self.data_path.read(source, hosts, is_full).await)
    }

    async fn read(&mut self, facts: &Facts) -> MachineFacts {
        if self.heap.should_release(facts.node.memory) {
            tokio::task::spawn_blocking(diagnostic::release_memory);
        }
        let source = self.parts.data_path.as_ref();
        let firewall = self.firewall.read(source, facts).await;
        let ways = match source {
            Some(source) => {
                let place = (&self.parts, source.dir.clone());
                let rules = (self.firewall.rules.clone(), firewall.outdated);
                self.ways.read(place, rules, facts).await
            }
            None => WayFacts::default(),
        };
        self.firewall.set_doubted(ways.is_pending());
        MachineFacts {
            firewall,
            ways,
            settings: match &mut self.config {
                Some(config) => config.read().await,
                None => None,
            },
            lost_socket: self
                .parts
                .socket
                .clone()
                .filter(|it| matches!(it.try_exists(), Ok(false))),
            lacks_podman_plugin: self
                .parts
                .plugged()
                .is_ok_and(|it| it.podman.lacks_plugin()),
            faults: self.parts.faults(),
            users: users(&self.parts, facts),
            losses: self.losses.clone(),
            key_file: self.parts.keys.file_fault(),
            lost_address: self.lost_address(),
            kernel: match &self.parts.data_path {
                Some(source) => self.limits.read(&self.parts, &source.dir, facts).await,
                None => KernelFacts::default(),
            },
        }
    }

    fn doubt(&self, host: IpAddr) {
        if let Some(source) = &self.parts.data_path {
            source.wireguard.doubt(host);
        }
    }

    fn endpoint_name(&self, id: &str) -> Option<String> {
        self.parts.endpoint_name(id)
    }

    fn has_threads(&self) -> bool {
        true
    }
}

/// Returns the user of each rootless container, by the id of its endpoint. A healthy host skips that work.
fn users(parts: &Parts, facts: &Facts) -> BTreeMap<String, String> {
    let mut networks = facts.data_path.iter().flat_map(|it| &it.networks);
    let is_needed = !facts.tables.causes.is_empty() || networks.any(|it| !it.faults.is_empty());
    let controller = parts.controller().ok().filter(|_| is_needed);
    let endpoints = controller.into_iter().flat_map(|it| it.endpoints());
    endpoints
        .filter_map(|it| Some((it.id.to_string(), it.user()?.to_owned())))
        .collect()
}
