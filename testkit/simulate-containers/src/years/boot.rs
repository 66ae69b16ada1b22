//! Starts and stops the machines and their agents.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use libnetwork::fault::Coded;
use libnetwork::hosts::membership::address::{self, AddressSettings, OwnAddress, Restart, Wanted};
use networkdb::NodeName;
use networkdb::internal::test::Disk;
use networkdb::internal::{Config, NodeConfig};
use rand::RngExt as _;
use tokio::time::{Instant, timeout};

use super::World;
use super::machine::{Agent, File, Machine, Settings, Start};
use super::net::{GOSSIP_PORT, Interface, WireGuard, name_of};
use crate::agent::now;

/// Time for which a finding about a port can outlast its cause.
const ECHO: Duration = Duration::from_secs(30);

impl World {
    /// Starts a machine at a place that has none, with an empty disk or with an image.
    pub(super) async fn add_machine(
        &mut self,
        place: &str,
        disk: Option<Disk>,
        file: Arc<File>,
        mut settings: Settings,
    ) -> Result<(), String> {
        let host = self.host(place);
        let (is_forwarded, is_named) = (self.net.is_forwarded(host), self.rng.random_bool(0.4));
        settings.advertise = match is_named && self.net.is_reachable(host) {
            true => Some(Wanted::Name(name_of(host))),
            false => is_forwarded.then(|| Wanted::Ip(self.net.outer_address(host))),
        };
        self.note(format_args!("# {place} has {settings:?}"));
        let machine = Machine {
            is_on: true,
            is_copy: disk.is_some(),
            agent: Box::pin(self.start_agent(place, disk, &file, &settings)).await?,
            file,
            settings,
            frozen: None,
            snapshot: None,
        };
        self.machines.insert(place.to_owned(), machine);
        Ok(())
    }

    /// Starts a machine with its own disk, or with another one.
    pub(super) async fn boot(&mut self, place: &str, disk: Option<Disk>) -> Result<(), String> {
        self.power_off(place).await;
        self.restart_agent(place, disk).await
    }

    /// Starts the agent of a machine again. The kernel keeps its WireGuard device.
    pub(super) async fn restart_agent(
        &mut self,
        place: &str,
        disk: Option<Disk>,
    ) -> Result<(), String> {
        self.stop_agent(place).await;
        let frozen = self.machines[place].frozen.clone();
        if frozen.is_some() && disk.is_none() {
            self.forget_changes_of(place).await;
        }
        let machine = &self.machines[place];
        let (file, settings) = (Arc::clone(&machine.file), machine.settings.clone());
        let disk = disk.or(frozen).unwrap_or_else(|| self.cluster.disk(place));
        // Without optimization, each caller would have a copy of this large future on its stack.
        let agent = Box::pin(self.start_agent(place, Some(disk), &file, &settings)).await?;
        let machine = self.machines.get_mut(place).expect("it has just started");
        (machine.agent, machine.is_on) = (agent, true);
        Ok(())
    }

    async fn start_agent(
        &mut self,
        place: &str,
        disk: Option<Disk>,
        file: &Arc<File>,
        settings: &Settings,
    ) -> Result<Agent, String> {
        let host = self.host(place);
        self.net.set_power(host, true);
        let mut config = NodeConfig {
            bind: (Ipv4Addr::UNSPECIFIED, GOSSIP_PORT).into(),
            keyring: Some(file.ring.lock().keyring()),
            join: settings.seeds.clone(),
            protocol: Config {
                reap_interval: self.day / 2,
                node_reap_interval: self.day,
                ..Config::lan()
            },
            ..NodeConfig::default()
        };
        let machine = address::Machine {
            interfaces: Arc::new(Interface {
                net: Arc::clone(&self.net),
                host,
            }),
            file: Some(Arc::clone(file) as _),
            has_run: disk.is_some(),
        };
        let wanted = AddressSettings {
            wanted: settings.advertise.clone(),
            bind: None,
        };
        let address =
            OwnAddress::select(wanted, machine, &mut config).map_err(|it| it.to_string())?;
        let device = Arc::new(WireGuard::new(&self.net, host));
        let db = match disk {
            Some(disk) => self
                .cluster
                .restore(place, disk.with_settings(config))
                .await
                .into_node(),
            None => {
                config.node_id = Some(self.new_name());
                self.cluster
                    .start_node(place, config)
                    .await
                    .map_err(|it| it.to_string())?
            }
        };
        self.note(format_args!(
            "# {place} runs {} at {}",
            db.id(),
            db.advertised_addr().ip()
        ));
        let ended = Arc::clone(&self.ended);
        let started = Agent::start(Start {
            db,
            address,
            device,
            has_containers: self.has_containers,
            file,
            settings,
            ended,
        });
        started.await.map_err(|it| it.to_string())
    }

    fn new_name(&mut self) -> NodeName {
        NodeName::new(format!("n{}", self.number())).expect("a short name")
    }

    /// Returns the disk of a node that has stopped as a duplicate, with a new identity.
    async fn renewed(&mut self, place: &str, original: SocketAddr) -> Result<Disk, String> {
        let id = self.machines[place].agent.db.id().clone();
        self.note(format_args!("# {place} has stopped as a copy of {id}"));
        if !self.revived.contains(id.name()) {
            return Err(format!(
                "Y8: {place} has lost its identity, although it was never copied"
            ));
        }
        self.stop_agent(place).await;
        self.make_room(place);
        let machine = self.machines.get_mut(place).expect("a known place");
        if !std::mem::take(&mut machine.is_copy) {
            return Err(format!("Y6: the original on {place} has lost its identity"));
        }
        machine.file.address.lock().become_copy(original);
        let (secret, name) = (self.rng.random(), self.new_name());
        Ok(self.cluster.disk(place).with_new_key(secret, Some(name)))
    }

    /// Starts the agent of a machine without the files of its identity.
    pub(super) async fn rename(&mut self, place: &str) -> Result<(), String> {
        self.stop_agent(place).await;
        self.forget_changes_of(place).await;
        let (secret, name) = (self.rng.random(), self.new_name());
        let disk = self.cluster.disk(place).with_new_key(secret, Some(name));
        self.restart_agent(place, Some(disk)).await
    }

    async fn stop_agent(&self, place: &str) {
        self.machines[place].agent.monitor.stop();
        self.cluster.crash(place).await;
        self.machines[place].agent.addresses.lock().take();
    }

    pub(super) async fn power_off(&mut self, place: &str) {
        self.net.set_power(self.host(place), false);
        self.stop_agent(place).await;
        self.machines.get_mut(place).expect("a known place").is_on = false;
    }

    /// Lets time pass. Starts agents again that have ended for that, and checks Y4 and Y10.
    pub(super) async fn wait(&mut self, time: Duration) -> Result<(), String> {
        let end = now() + time;
        loop {
            let pause = Duration::from_secs(1).min(end - now());
            timeout(pause, self.ended.notified())
                .await
                .unwrap_or_default();
            let running: Vec<_> = self
                .running()
                .map(|(it, agent)| (it.clone(), agent.clone()))
                .collect();
            for (place, agent) in running {
                let networks = agent.definitions.network_store.known();
                if let Some(plain) = networks.iter().find(|it| !it.options.encrypted) {
                    return Err(format!("Y4: {} is plain on {place}", plain.name));
                }
                self.check_ports(&place, &agent)?;
                let restart = *agent.restart.lock();
                match restart {
                    Some(Restart::Moved) => self.restart_agent(&place, None).await?,
                    Some(Restart::Copy(original)) => {
                        let disk = self.renewed(&place, original).await?;
                        self.restart_agent(&place, Some(disk)).await?;
                    }
                    None => {}
                }
            }
            if now() >= end {
                return Ok(());
            }
        }
    }

    /// Checks Y10.
    fn check_ports(&self, place: &str, agent: &Agent) -> Result<(), String> {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now() < at + ECHO);
        // A twin takes over the sessions of its original, and a router that misleads does block the port.
        let copied = self.copied.as_ref().filter(|it| it.0 == *agent.db.id());
        if is_recent(copied.map(|it| it.1)) || is_recent(self.freed) {
            return Ok(());
        }
        let is_port = |it: &Coded| match it.code.function {
            "caller_without_tunnel" => true,
            "gossip_port_blocked" => !is_recent(self.rerouted),
            _ => false,
        };
        match agent
            .findings()
            .iter()
            .find(|it| is_port(it) && !self.has_made(place, it))
        {
            Some(cause) => Err(format!(
                "Y10: {place} names a port that is open: {}",
                cause.text()
            )),
            None => Ok(()),
        }
    }
}
