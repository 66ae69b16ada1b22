//! Checks of the invariants when all faults have ended and the hosts had time to agree.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use libnetwork::NetworkDefinition;
use libnetwork::fault::{Fault, Subject};
use libnetwork::store::{CLUSTER, Definitions};
use networkdb::Key;

use crate::agent::{Agent, now};
use crate::definitions::{Definition, Expected, Kind, RecordName, records, settings};
use crate::world::{Failure, Host, Life, REAP, World};

/// Time in which hosts resolve what two sides of a partition have given out twice.
const RESOLVED_AFTER: Duration = Duration::from_secs(45);
/// Time after which all hosts must agree.
const AGREED_AFTER: Duration = Duration::from_secs(60);

/// Codes of the findings about commands that exclude each other.
const DISPUTES: [&str; 4] = [
    "network-changes-conflict",
    "network-removed-and-changed",
    "network-removed-and-kept",
    "service-removed-and-changed",
];

/// Visible definitions.
type Defined = BTreeMap<RecordName, Vec<u8>>;

fn defined(agent: &Agent) -> Defined {
    let records = records(agent).into_iter();
    records
        .filter_map(|(name, (_, value))| Some((name, value?)))
        .collect()
}

fn networks(defined: &Defined) -> Vec<NetworkDefinition> {
    let networks = defined
        .iter()
        .filter(|((kind, _), _)| *kind == Kind::Network);
    let decode = |((_, key), value): (&RecordName, &Vec<u8>)| {
        let key = Key::new(key.as_str()).expect("written from a key");
        NetworkDefinition::decode(&key, value).expect("written by an agent")
    };
    networks.map(decode).collect()
}

/// Returns the pairs of networks that exclude each other, by id.
fn conflicts(networks: &[NetworkDefinition]) -> BTreeSet<(String, String)> {
    let conflict = |one: &NetworkDefinition, two: &NetworkDefinition| {
        let is_shared = one.name == two.name || one.vni == two.vni;
        is_shared || one.subnets.overlap(two.subnets).is_some()
    };
    let mut pairs = BTreeSet::new();
    for (position, one) in networks.iter().enumerate() {
        let others = networks[position + 1..].iter();
        let conflicting = others.filter(|two| conflict(one, two));
        pairs.extend(conflicting.map(|two| (one.id().to_string(), two.id().to_string())));
    }
    pairs
}

/// Checks that no task of a host's upkeep fails.
pub(crate) fn check_upkeep(definitions: &Definitions) -> Result<(), String> {
    let faults = definitions.faults.list(|_| true);
    let failed = faults.into_iter().find(|it| it.code() == "upkeep-failed");
    failed.map_or(Ok(()), |fault| Err(fault.text))
}

impl World {
    /// Waits until all hosts agree, and checks the result. All hosts must be up.
    pub(crate) async fn check(&mut self) -> Result<(), Failure> {
        if self.is_apart || !self.forgotten.is_empty() {
            self.wait(RESOLVED_AFTER).await?;
        }
        let deadline = now() + AGREED_AFTER;
        while let Err(why) = self.check_now() {
            if now() >= deadline {
                return Err(self.failure(why));
            }
            self.correct_records().await?;
            self.wait(Duration::from_secs(1)).await?;
        }
        self.note("# all hosts agree");
        self.accept();
        Ok(())
    }

    fn agents(&self) -> impl Iterator<Item = (&Host, &Agent)> {
        let hosts = self.hosts.iter();
        hosts.filter_map(|host| Some((host, host.up()?)))
    }

    fn check_now(&self) -> Result<(), String> {
        self.check_definitions()?;
        self.check_endpoints()?;
        if let Some((_, agent)) = self.agents().next() {
            self.check_shared_vips(agent)?;
        }
        self.agents()
            .try_for_each(|(_, agent)| check_upkeep(&agent.definitions))?;
        self.check_leases()
    }

    fn check_definitions(&self) -> Result<(), String> {
        let mut all = self.agents().map(|(host, agent)| (host, defined(agent)));
        let Some((_, observed)) = all.next() else {
            return Ok(());
        };
        for (host, other) in all {
            if other != observed {
                let name = &host.name;
                return Err(format!("A3: {name} has {other:?}, others {observed:?}"));
            }
        }
        for (name, definition) in &self.definitions {
            let found = observed.get(name);
            let is_right = match &definition.expected {
                // The VIP of a service can change.
                Expected::Defined(_) if name.0 == Kind::Service => found.is_some(),
                Expected::Defined(value) => found.is_some_and(|it| settings(it) == settings(value)),
                Expected::Merged => found.is_some(),
                Expected::Removed => found.is_none() || definition.was_used,
                Expected::Open => true,
            };
            if !is_right && !self.is_dispute_reported(name.0, &definition.subject) {
                let text = String::from_utf8_lossy;
                let what = match (found, &definition.expected) {
                    (Some(found), Expected::Defined(value)) => {
                        format!("is {}, and not {}", text(found), text(value))
                    }
                    (Some(_), Expected::Merged | Expected::Removed | Expected::Open) => {
                        "exists".to_owned()
                    }
                    (None, _) => "is missing".to_owned(),
                };
                return Err(format!("A1, A2: {name:?} {what}"));
            }
        }
        let unknown = |name: &&RecordName| {
            let is_open = self.open.contains(&self.subject(&observed, name));
            !self.definitions.contains_key(*name) && !is_open
        };
        if let Some((_, key)) = observed.keys().find(unknown) {
            return Err(format!("A2: {key} was not created"));
        }
        // A container that has never run does not keep its network.
        let containers = self.containers.values();
        for container in containers.filter(|container| container.address.is_some()) {
            let id = container.network.to_string();
            if !observed.contains_key(&(Kind::Network, id.clone())) {
                return Err(format!("A3: {id} has containers, but is not defined"));
            }
        }
        self.check_conflicts(&observed)
    }

    /// Returns true if all hosts report that a command for a definition has lost against a concurrent one.
    fn is_dispute_reported(&self, kind: Kind, subject: &str) -> bool {
        let subject = match kind {
            Kind::Network => Subject::Network(subject.to_owned()),
            Kind::Service => Subject::Service(subject.to_owned()),
        };
        let is_dispute = |it: &Fault| {
            it.subject == subject && DISPUTES.contains(&it.cause().code.name().as_str())
        };
        let mut faults = self
            .agents()
            .map(|(_, it)| it.definitions.faults.list(|_| true));
        faults.all(|it| it.iter().any(is_dispute))
    }

    /// Checks that networks exclude each other only after a partition.
    fn check_conflicts(&self, observed: &Defined) -> Result<(), String> {
        let networks = networks(observed);
        let is_known = |id: &String| {
            let definition = self.definitions.get(&(Kind::Network, id.clone()));
            let is_defined =
                |it: &Definition| matches!(it.expected, Expected::Defined(_)) && !it.is_forgotten;
            definition.is_some_and(is_defined)
        };
        for pair in conflicts(&networks) {
            let is_new = !self.conflicts.contains(&pair) && !self.is_apart;
            if is_new && is_known(&pair.0) && is_known(&pair.1) {
                return Err(format!("A5: {pair:?} have a conflict"));
            }
        }
        Ok(())
    }

    /// Checks that each running container has an address of its own on all hosts.
    fn check_endpoints(&self) -> Result<(), String> {
        for (host, agent) in self.agents() {
            for network in agent.db.networks() {
                let containers = self.containers.iter();
                let running = containers.filter_map(|(key, container)| {
                    let is_running = container.life == Life::Running;
                    let (ip, _) = container.address?;
                    let is_here = is_running && container.network == network;
                    is_here.then(|| (key.to_string(), ip))
                });
                let (running, found) = (running.collect::<Vec<_>>(), agent.endpoints(&network));
                let addresses: BTreeSet<_> = found.iter().map(|(_, ip)| ip).collect();
                if found != running || addresses.len() != found.len() {
                    let (name, mut more, mut less) = (&host.name, found.clone(), running.clone());
                    more.retain(|it| !running.contains(it));
                    less.retain(|it| !found.contains(it));
                    return Err(format!(
                        "B2: in {network} {name} has {more:?}, but not {less:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks that all hosts know the same leases, that none exclude each other, and that each container has one.
    fn check_leases(&self) -> Result<(), String> {
        let mut all = self.agents().map(|(host, agent)| (host, agent.leases()));
        let Some((_, leases)) = all.next() else {
            return Ok(());
        };
        for (host, other) in all {
            if other != leases {
                let name = &host.name;
                return Err(format!("B2: {name} has {other:?}, others {leases:?}"));
            }
        }
        for (position, (network, lease)) in leases.iter().enumerate() {
            let excluding = leases[position + 1..].iter().find(|(of, other)| {
                let is_same_kind = lease.block.is_single() == other.block.is_single();
                let is_other = of == network && lease.host != other.host;
                is_other && is_same_kind && lease.block.overlaps(other.block)
            });
            if let Some((_, other)) = excluding {
                return Err(format!("B10: {lease:?} and {other:?}"));
            }
        }
        for (endpoint, container) in &self.containers {
            let agent = self.hosts[container.host].agent.as_ref();
            let (Some((_, offset)), Some(agent)) = (container.address, agent) else {
                continue;
            };
            let is_own = leases.iter().any(|(network, lease)| {
                let is_own = lease.host == *agent.db.id() && *network == container.network;
                is_own && lease.block.offsets().contains(&offset)
            });
            if !is_own {
                return Err(format!("B2: the host of {endpoint} has no lease"));
            }
        }
        Ok(())
    }

    /// Returns what calls name to change a definition.
    fn subject(&self, observed: &Defined, (kind, key): &RecordName) -> String {
        let networks = networks(observed);
        let network = networks.iter().find(|it| it.id().as_str() == key);
        let name = network.filter(|_| *kind == Kind::Network);
        name.map_or_else(|| key.clone(), |network| network.name.to_string())
    }

    /// Expects from now on what all hosts have.
    fn accept(&mut self) {
        let observed = self.agents().next().map(|(_, agent)| defined(agent));
        let observed = observed.unwrap_or_default();
        let mut names: BTreeSet<RecordName> = self.definitions.keys().cloned().collect();
        names.extend(observed.keys().cloned());
        for name in names {
            let expected = match observed.get(&name) {
                Some(value) => Expected::Defined(value.clone()),
                None => Expected::Removed,
            };
            let subject = match self.definitions.get(&name) {
                Some(definition) => definition.subject.clone(),
                None => self.subject(&observed, &name),
            };
            let definition = Definition::new(subject, expected);
            self.definitions.insert(name, definition);
        }
        self.conflicts = conflicts(&networks(&observed));
        let shared = self
            .agents()
            .next()
            .map(|(_, it)| self.check_shared_vips(it));
        self.shared_vips = shared.and_then(Result::ok).unwrap_or_default();
        self.open.clear();
        self.forgotten.clear();
        (self.is_apart, self.is_restored) = (false, false);
    }

    /// Deletes all containers, and checks that no lease is left when the failed hosts have expired.
    pub(crate) async fn check_release(&mut self, failed: Option<usize>) -> Result<(), Failure> {
        if let Some(host) = failed {
            self.crash(host).await;
            self.lose_disk(host);
            self.wait(REAP + RESOLVED_AFTER).await?;
        }
        let endpoints: Vec<Key> = self.containers.keys().cloned().collect();
        for endpoint in endpoints {
            self.end_container(&endpoint, true);
        }
        self.finish_calls().await?;
        // Hosts keep unused blocks for ten minutes, which their clocks skip in steps.
        for step in 1..=8 {
            for host in &mut self.hosts {
                host.clock_error += 100;
                self.cluster.set_clock_error(&host.name, host.clock_error);
            }
            self.wait(Duration::from_secs(11)).await?;
            let mut leases = self.agents().flat_map(|(_, agent)| agent.leases());
            match leases.next() {
                None => break,
                Some(lease) if step == 8 => {
                    return Err(self.failure(format_args!("B3: {lease:?} is left in {CLUSTER}")));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}
