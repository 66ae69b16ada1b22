//! Networks and addresses of a cluster of real agents with a data path, under random steps: agents stop, are killed, hang, lose
//! their disk, and cannot reach each other, while networks and containers come and go.
//!
//! `TESTKIT_STEPS` sets the number of steps, `TESTKIT_SEED` other ones.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use daemon::api::addresses::{AddressRequest, Addresses, Assigned, release};
use daemon::api::networks::{NetworkDetails, NetworkList, NetworkRequest};
use daemon::api::{CodedStatus, Endpoint, Kind, delete_endpoint};
use diagnostic::{Call, ClientError, Method};
use ipnet::IpNet;
use lab::e2e::process::{SOON, Signal, note, until};
use lab::hosts;
use lab::overlay::Overlay;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Number of hosts.
const HOSTS: usize = 5;
/// Hosts without an agent at the same time. The others know all leases.
const DOWN_MAX: usize = 2;
/// Steps between two checks of the whole cluster.
const CHECK_STEPS: usize = 50;
/// Networks that exist at the same time. Few of them have more containers each.
const NETWORKS_MAX: usize = 6;
/// Time in which hosts resolve what a partition has left.
const SETTLING: Duration = Duration::from_secs(120);

/// A network that was created.
#[derive(Debug, Default)]
struct Network {
    is_removed: bool,
    /// Hosts that are attached to it.
    hosts: BTreeSet<usize>,
    /// A host was attached when another one removed the network, or later. It defines the network again, unless it leaves first.
    may_return: bool,
}

/// Host, network and name of an endpoint.
type EndpointName = (usize, String, String);

/// The hosts, and the networks and endpoints that their agents must know.
struct Model {
    bed: Overlay,
    rng: StdRng,
    down: BTreeSet<usize>,
    /// Hosts could not reach each other, or hung, since the last check. Two endpoints may have one address until then.
    is_split: bool,
    networks: BTreeMap<String, Network>,
    endpoints: BTreeMap<EndpointName, Vec<IpNet>>,
    created: usize,
    /// Endpoints that have lost their address after a partition.
    disconnected: usize,
}

/// Returns the result of a request, `None` if the agent has refused it.
fn accepted<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) => match error.downcast_ref() {
            Some(ClientError::Refused(problem)) if problem.status().as_u16() != 500 => Ok(None),
            _ => Err(error),
        },
    }
}

fn number(variable: &str, default: u64) -> Result<u64> {
    match std::env::var(variable) {
        Ok(text) => text.parse().context(variable.to_owned()),
        Err(_) => Ok(default),
    }
}

#[test]
fn random_steps_lose_no_network_and_no_address() -> Result<()> {
    if hosts::is_skipped()? {
        return Ok(());
    }
    let (steps, seed) = (number("TESTKIT_STEPS", 50)?, number("TESTKIT_SEED", 1)?);
    let name = format!("cl{}", std::process::id() % 10_000);
    let mut model = Model {
        bed: Overlay::up(&name, HOSTS, 151, "{}", &["--preset", "fast"])?,
        rng: StdRng::seed_from_u64(seed),
        down: BTreeSet::new(),
        is_split: false,
        networks: BTreeMap::new(),
        endpoints: BTreeMap::new(),
        created: 0,
        disconnected: 0,
    };
    for step in 1..=usize::try_from(steps)? {
        let done = model.step();
        done.with_context(|| format!("step {step} with TESTKIT_SEED={seed}"))?;
        if step % CHECK_STEPS == 0 {
            let checked = model.check();
            checked.with_context(|| format!("after step {step} with TESTKIT_SEED={seed}"))?;
        }
    }
    model.check()?;
    let removed = model.networks.values().filter(|network| network.is_removed);
    note(&format!(
        "{steps} steps: {} networks created and {} removed, {} endpoints left and {} disconnected",
        model.created,
        removed.count(),
        model.endpoints.len(),
        model.disconnected
    ));
    Ok(())
}

impl Model {
    fn up(&self) -> Vec<usize> {
        (1..=HOSTS)
            .filter(|host| !self.down.contains(host))
            .collect()
    }

    fn call<T: DeserializeOwned + Send>(&self, host: usize, call: &Call<T>) -> Result<Option<T>> {
        accepted(self.bed.call(host, call))
    }

    fn step(&mut self) -> Result<()> {
        let host = *self.up().choose(&mut self.rng).context("a host")?;
        match self.rng.random_range(0..100) {
            0..10 => self.create(host),
            10..50 => self.run(host),
            50..65 => self.delete(),
            65..78 => self.remove(host),
            78..84 => self.stop(host),
            84..93 => self.start(),
            93..95 => self.erase(host),
            95..96 => self.hang(host),
            96..99 => self.split(),
            _ => self.bed.hosts.clear_faults(),
        }
    }

    fn create(&mut self, host: usize) -> Result<()> {
        let networks = self.networks.values();
        if networks.filter(|network| !network.is_removed).count() >= NETWORKS_MAX {
            return Ok(());
        }
        self.created += 1;
        let new = json!({"name": format!("net{}", self.created)});
        let new: NetworkRequest = serde_json::from_value(new)?;
        match self.call(host, &new.create())? {
            Some(network) => drop(
                self.networks
                    .insert(network.id.to_string(), Network::default()),
            ),
            // A request ends as soon as the hosts that do not answer have failed.
            None => ensure!(self.is_split, "host {host} could not create a network"),
        }
        Ok(())
    }

    /// Starts a container in a random network that its host knows.
    fn run(&mut self, host: usize) -> Result<()> {
        let known = self.bed.call(host, &NetworkList::get())?.networks;
        let Some(network) = known.choose(&mut self.rng) else {
            return Ok(());
        };
        let ip = match self.rng.random_bool(0.2) {
            true => Some(self.fixed_address(network)?),
            false => None,
        };
        self.run_in(host, network.id.as_str(), ip)
    }

    /// Returns one of a few addresses.
    fn fixed_address(&mut self, network: &NetworkDetails) -> Result<IpAddr> {
        let subnet = network.subnets.iter().next().context("a subnet")?;
        let ip = subnet.hosts().nth(self.rng.random_range(100..120));
        ip.context("an address")
    }

    /// Starts a container, if it gets an address.
    fn run_in(&mut self, host: usize, id: &str, ip: Option<IpAddr>) -> Result<()> {
        let known = self.networks.get_mut(id);
        let known = known.context("a network that was created")?;
        let attach = Call::<Value>::new(Method::PUT, &["networks", id]);
        self.bed.call(host, &attach)?;
        known.hosts.insert(host);
        known.may_return |= known.is_removed;
        let endpoint = format!("e{}", self.rng.random_range(0..1_000_000));
        let Some(assigned) = self.call(host, &AddressRequest { ip }.put(id, &endpoint))? else {
            let is_expected = ip.is_some() || self.is_split;
            ensure!(is_expected, "host {host} got no address in network {id}");
            return Ok(());
        };
        let here = self.endpoints.iter().filter(|((_, of, _), _)| of == id);
        let mut used = here.flat_map(|(_, used)| used);
        let taken = used.find(|used| assigned.addresses.contains(used));
        if let Some(taken) = taken.filter(|_| !self.is_split) {
            bail!("host {host} has given out {taken} of network {id} again");
        }
        self.register(host, &assigned)?;
        let name = (host, id.to_owned(), endpoint);
        self.endpoints.insert(name, assigned.addresses);
        Ok(())
    }

    /// Writes the record of a running container.
    fn register(&self, host: usize, assigned: &Assigned) -> Result<()> {
        let address = assigned.addresses.first().context("an address")?;
        let IpNet::V4(v4) = address else {
            bail!("{address} is no IPv4 address");
        };
        let [_, b, c, d] = v4.addr().octets();
        let endpoint = Endpoint {
            address: address.to_string(),
            mac: format!("02:42:0a:{b:02x}:{c:02x}:{d:02x}"),
        };
        let (network, name) = (assigned.network.as_str(), assigned.endpoint.as_str());
        until("the data path of the network", SOON, || {
            Ok(self.call(host, &endpoint.put(network, name))?.is_some())
        })
        .map(drop)
    }

    fn delete(&mut self) -> Result<()> {
        let up = self.up();
        let there = self.endpoints.keys().filter(|(host, ..)| up.contains(host));
        let there: Vec<EndpointName> = there.cloned().collect();
        match there.choose(&mut self.rng) {
            Some(name) => self.delete_endpoint(name),
            None => Ok(()),
        }
    }

    fn delete_endpoint(&mut self, name: &EndpointName) -> Result<()> {
        let (host, network, endpoint) = name;
        // It has no record if it was disconnected.
        self.call(*host, &delete_endpoint(network, endpoint))?;
        self.bed.call(*host, &release(network, endpoint))?;
        self.endpoints.remove(name);
        Ok(())
    }

    /// Removes a network. Before, all hosts with an agent may stop using it.
    fn remove(&mut self, host: usize) -> Result<()> {
        let ids: Vec<String> = self.networks.keys().cloned().collect();
        let Some(id) = ids.choose(&mut self.rng) else {
            return Ok(());
        };
        if self.rng.random_bool(0.5) {
            for user in self.up() {
                self.detach(user, id)?;
            }
        }
        let network = self.networks.get_mut(id).context("a network")?;
        if accepted(self.bed.call(host, &NetworkDetails::remove(id)))?.is_some() {
            let is_in_use = !network.hosts.is_empty();
            let hosts = &network.hosts;
            ensure!(
                !is_in_use || self.is_split,
                "network {id} was removed, but {hosts:?} use it"
            );
            network.is_removed = true;
            network.may_return |= is_in_use;
        }
        Ok(())
    }

    /// Deletes the endpoints of a host in a network, and detaches the host.
    fn detach(&mut self, host: usize, id: &str) -> Result<()> {
        let there = self.endpoints.keys();
        let there = there.filter(|(at, of, _)| *at == host && of == id);
        for name in there.cloned().collect::<Vec<_>>() {
            self.delete_endpoint(&name)?;
        }
        let network = self.networks.get_mut(id).context("a network")?;
        if network.hosts.remove(&host) {
            let detach = Call::<()>::new(Method::DELETE, &["networks", id]);
            self.bed.call(host, &detach)?;
        }
        Ok(())
    }

    fn stop(&mut self, host: usize) -> Result<()> {
        if self.down.len() < DOWN_MAX {
            let signal = [Signal::TERM, Signal::KILL][self.rng.random_range(0..2)];
            self.bed.end(host, signal)?;
            self.down.insert(host);
        }
        Ok(())
    }

    fn start(&mut self) -> Result<()> {
        match self.down.pop_first() {
            Some(host) => self.start_agent(host),
            None => Ok(()),
        }
    }

    fn start_agent(&mut self, host: usize) -> Result<()> {
        self.bed.start(host)?;
        until("the agent to give out addresses", SOON, || {
            Ok(self.call(host, &Addresses::get())?.is_some())
        })
        .map(drop)
    }

    /// Deletes the containers of a host and then its state directory.
    fn erase(&mut self, host: usize) -> Result<()> {
        let there = self.endpoints.keys().filter(|(at, ..)| *at == host);
        for name in there.cloned().collect::<Vec<_>>() {
            self.delete_endpoint(&name)?;
        }
        self.bed.end(host, Signal::KILL)?;
        std::fs::remove_dir_all(self.bed.state_dir(host))?;
        for network in self.networks.values_mut() {
            network.hosts.remove(&host);
        }
        self.start_agent(host)
    }

    fn hang(&mut self, host: usize) -> Result<()> {
        self.is_split = true;
        let agent = self.bed.agent(host)?;
        agent.signal(Signal::STOP)?;
        std::thread::sleep(Duration::from_millis(self.rng.random_range(0..5_000)));
        agent.signal(Signal::CONT)
    }

    /// Cuts the cluster in two, and starts a container with the same address in each half.
    fn split(&mut self) -> Result<()> {
        self.is_split = true;
        self.bed.hosts.clear_faults()?;
        let mut hosts: Vec<usize> = (1..=HOSTS).collect();
        let first = self.rng.random_range(1..HOSTS);
        hosts.rotate_left(self.rng.random_range(0..HOSTS));
        let list = |hosts: &[usize]| {
            let texts: Vec<String> = hosts.iter().map(ToString::to_string).collect();
            texts.join(",")
        };
        let (one, other) = hosts.split_at(first);
        let fault = format!("partition={}|{}", list(one), list(other));
        self.bed.hosts.add_faults(&fault)?;
        let is_up = |host: &&usize| !self.down.contains(host);
        let (Some(one), Some(other)) = (one.iter().find(is_up), other.iter().find(is_up)) else {
            return Ok(());
        };
        let there = |host: &usize| self.bed.call(*host, &NetworkList::get());
        let (here, there) = (there(one)?.networks, there(other)?.networks);
        let both: Vec<_> = here
            .iter()
            .filter(|it| there.iter().any(|other| other.id == it.id))
            .collect();
        if let Some(network) = both.choose(&mut self.rng) {
            let ip = Some(self.fixed_address(network)?);
            self.run_in(*one, network.id.as_str(), ip)?;
            self.run_in(*other, network.id.as_str(), ip)?;
        }
        Ok(())
    }

    /// Ends all faults, and waits until all hosts agree with the model.
    fn check(&mut self) -> Result<()> {
        self.bed.hosts.clear_faults()?;
        while !self.down.is_empty() {
            self.start()?;
        }
        let mut difference = String::new();
        let agreed = until("all hosts to agree", SETTLING, || {
            difference = self.difference()?;
            Ok(difference.is_empty())
        });
        agreed.with_context(|| difference.clone())?;
        // Endpoints that have lost their address need another one.
        for name in self.lost()? {
            self.disconnected += 1;
            self.delete_endpoint(&name)?;
        }
        for network in self
            .networks
            .values_mut()
            .filter(|network| network.may_return)
        {
            // It was defined again.
            network.is_removed &= network.hosts.is_empty();
        }
        self.is_split = false;
        Ok(())
    }

    /// Returns the endpoints that their hosts report as disconnected.
    fn lost(&self) -> Result<Vec<EndpointName>> {
        let mut lost = Vec::new();
        for name in self.endpoints.keys() {
            let (host, network, endpoint) = name;
            let there = self.bed.call(*host, &Addresses::get())?.endpoints;
            let is_there =
                |it: &Assigned| it.network.as_str() == network && it.endpoint.as_str() == endpoint;
            if !there.iter().any(is_there) {
                lost.push(name.clone());
            }
        }
        Ok(lost)
    }

    /// Returns the first difference between the hosts and the model, or an empty text.
    fn difference(&self) -> Result<String> {
        for host in 1..=HOSTS {
            let known = self.bed.call(host, &NetworkList::get())?.networks;
            let known: BTreeSet<String> = known.iter().map(|it| it.id.to_string()).collect();
            for (id, network) in &self.networks {
                let is_used = !network.hosts.is_empty();
                let is_expected = match (network.is_removed, network.may_return) {
                    (false, _) => Some(true),
                    (true, false) => Some(false),
                    (true, true) => is_used.then_some(true),
                };
                if is_expected.is_some_and(|is_expected| known.contains(id) != is_expected) {
                    return Ok(format!(
                        "host {host}: network {id} {network:?} is known: {}",
                        known.contains(id)
                    ));
                }
            }
        }
        let mut owners = BTreeMap::new();
        for host in 1..=HOSTS {
            let there = self.bed.call(host, &Addresses::get())?.endpoints;
            for endpoint in &there {
                for address in &endpoint.addresses {
                    let name = (
                        host,
                        endpoint.network.to_string(),
                        endpoint.endpoint.to_string(),
                    );
                    if !self.endpoints.contains_key(&name) {
                        return Ok(format!("{name:?} was deleted, but has {address}"));
                    }
                    if let Some(other) = owners.insert((name.1.clone(), *address), name.clone()) {
                        return Ok(format!("{name:?} and {other:?} have {address}"));
                    }
                }
            }
        }
        for (host, network, endpoint) in self.lost()? {
            let findings = self.bed.call(host, &CodedStatus::get())?.into_findings();
            let mut findings = findings.iter().filter(|it| it.kind == Kind::Address);
            if !findings.any(|it| it.text.contains(&endpoint)) {
                return Ok(format!(
                    "host {host} does not report that {endpoint} has no address in network {network}"
                ));
            }
        }
        Ok(String::new())
    }
}
