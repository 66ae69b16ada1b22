//! Overlay networks on many simulated hosts: real agents with a data path, and containers.
//!
//! The hosts are those of [`crate::hosts`]. All agents share a private mount namespace that outlives each of them: a
//! restarted agent finds its namespaces again, and nothing remains if the test is killed. A container is a sleeping
//! process in its own network namespace, connected to the bridge of its network by a veth pair, as a container
//! runtime does it.

mod names;
mod probe;
mod service;
mod verdict;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use daemon::api::endpoints::{AttachedEndpoint, NewAttachedEndpoint};
use daemon::api::{self, Endpoint, Report};
use diagnostic::Call;
use diagnostic::api::{Members, StateName};
use overlay_sync::model::record::{ENDPOINT_TABLE, EndpointRecord};
use overlay_sync::reconcile::report::{NetworkReport, State};
use serde::de::DeserializeOwned;
use tempfile::TempDir;

pub use names::{Queries, QueryStats, Resolver};
pub use probe::{Echo, PingStats, Pinger, stream};
pub use service::{EchoConnection, Server, count_tcp, count_udp, query_udp};

use crate::e2e::http::{self, Connection};
use crate::e2e::process::{Process, SOON, Signal, binary, until};
use crate::hosts::{Hosts, enter_file, run_in};

/// Port of the agents' diagnostic servers, on the loopback device of each host.
const PORT: u16 = 2_000;

/// Hosts with agents whose data path is on.
#[derive(Debug)]
pub struct Overlay {
    /// The hosts.
    pub hosts: Hosts,
    dir: TempDir,
    /// Holds the mount namespace of the agents.
    mounts: Vec<Process>,
    agents: BTreeMap<usize, Process>,
    /// Arguments of all agents.
    args: Vec<String>,
}

/// A container: a network namespace with an interface in an overlay network.
#[derive(Debug)]
pub struct Container {
    process: Process,
    /// Its key in the endpoint table. Each further address has a key of its own.
    pub endpoint: String,
    /// Its addresses with prefix lengths.
    pub addresses: Vec<String>,
    /// Its MAC address.
    pub mac: String,
    /// Its network.
    pub network: String,
    /// Name of the interface that leads to it, in the namespace of its network.
    pub veth: String,
}

impl Overlay {
    /// Creates hosts with addresses 10.77.`subnet`.2 and so on, and starts an agent with a config file on each.
    /// `HOST_V6` in the arguments is replaced by the IPv6 address of the host.
    pub fn up(name: &str, count: usize, subnet: u8, config: &str, args: &[&str]) -> Result<Self> {
        let hosts = Hosts::up(name, count, subnet)?;
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("config.json");
        std::fs::write(&file, config)?;
        let seeds = (1..=count.min(2)).map(|host| hosts.address(host).to_string());
        let join = seeds.collect::<Vec<_>>().join(",");
        let common = ["--config", &file.to_string_lossy(), "--join", &join];
        let mut bed = Self {
            hosts,
            dir,
            mounts: Vec::new(),
            agents: BTreeMap::new(),
            args: common.iter().chain(args).map(ToString::to_string).collect(),
        };
        for host in 1..=count {
            bed.mounts.push(sleeping(bed.hosts.command(host)?)?);
            bed.start(host)?;
        }
        for host in 1..=count {
            until("all agents to know each other", SOON, || {
                let members = bed.call(host, &Members::get())?.members;
                let alive = members.iter().filter(|it| it.state == StateName::Alive);
                Ok(alive.count() == count)
            })?;
        }
        Ok(bed)
    }

    /// Starts the agent of a host, with the state directory of its predecessor.
    pub fn start(&mut self, host: usize) -> Result<()> {
        self.start_with(host, &[])
    }

    /// Starts the agent of a host with further arguments.
    pub fn start_with(&mut self, host: usize, more: &[&str]) -> Result<()> {
        let command = self.agent_command(host, more)?;
        self.start_command(host, command)
    }

    /// Starts the agent of a host in a mount namespace that ends with it, as in a service with `PrivateMounts=`.
    pub fn start_with_own_mounts(&mut self, host: usize, more: &[&str]) -> Result<()> {
        let command = self.wrapped_command(host, &["unshare", "--mount"], more)?;
        self.start_command(host, command)
    }

    /// Returns the state directory of a host's agent.
    #[must_use]
    pub fn state_dir(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("state{host}"))
    }

    /// Returns the command that starts the agent of a host, with further arguments.
    pub fn agent_command(&self, host: usize, more: &[&str]) -> Result<Command> {
        self.wrapped_command(host, &[], more)
    }

    /// Returns the command that starts the agent of a host as an argument of `wrapper`, which may be empty.
    fn wrapped_command(&self, host: usize, wrapper: &[&str], more: &[&str]) -> Result<Command> {
        let state = self.state_dir(host);
        let namespaces = self.namespaces(host);
        std::fs::create_dir_all(&namespaces)?;
        let mut command = self.on(host)?;
        command.args(wrapper).arg(binary()?).arg("agent");
        command.args(["--node-id", &format!("n{host}"), "--insecure-gossip"]);
        command.args(["--network-diagnostic-port", &PORT.to_string()]);
        command
            .args(["--diagnostic-changes", "root"])
            .args(["--data-path", "on", "--state-dir"])
            .arg(state);
        command.arg("--data-path-dir").arg(namespaces);
        let v6 = self.hosts.address_v6(host).to_string();
        command.args(self.args.iter().map(|arg| arg.replace("HOST_V6", &v6)));
        command.args(more);
        Ok(command)
    }

    /// Starts the agent of a host with a command.
    pub fn start_command(&mut self, host: usize, command: Command) -> Result<()> {
        let process = Process::start_command(command)?;
        process.line("diagnostic server listening on ", 1)?;
        self.agents.insert(host, process);
        Ok(())
    }

    /// Returns a command that runs its arguments on a host, in the mount namespace of the agents.
    pub fn on(&self, host: usize) -> Result<Command> {
        let mut command = Command::new("nsenter");
        command.arg(format!(
            "--mount=/proc/{}/ns/mnt",
            self.mounts[host - 1].id()
        ));
        command.arg(format!("--net={}", self.hosts.namespace(host).display()));
        Ok(command)
    }

    /// Returns the agent of a host.
    pub fn agent(&self, host: usize) -> Result<&Process> {
        self.agents
            .get(&host)
            .with_context(|| format!("host {host} has no agent"))
    }

    /// Sends a signal to the agent of a host and waits until it exits.
    pub fn end(&mut self, host: usize, signal: Signal) -> Result<()> {
        let mut agent = self
            .agents
            .remove(&host)
            .with_context(|| format!("host {host} has no agent"))?;
        agent.signal(signal)?;
        agent.exit_code()?;
        Ok(())
    }

    /// Sends a request to `/v1/` of the agent of a host, and returns its response.
    pub fn call<T: DeserializeOwned + Send>(&self, host: usize, call: &Call<T>) -> Result<T> {
        self.hosts.enter(host, || connect()?.call(call))?
    }

    /// Returns the body at a plain path of the agent of a host.
    pub fn get(&self, host: usize, target: &str) -> Result<String> {
        let reply = self.hosts.enter(host, || connect()?.get(target))??;
        ensure!(
            reply.status == 200,
            "{target} returned {}: {}",
            reply.status,
            reply.body
        );
        Ok(reply.body)
    }

    /// Returns the data path report of a network. Waits for a new agent to add the network.
    pub fn report(&self, host: usize, network: &str) -> Result<NetworkReport> {
        let mut found = None;
        until("the network to be reported", SOON, || {
            let networks = self.call(host, &Report::get())?.networks;
            found = networks
                .into_iter()
                .find(|report| report.network == network);
            Ok(found.is_some())
        })
        .with_context(|| format!("host {host} does not report network {network}"))?;
        found.context("found above")
    }

    /// Waits until all records of a network are in the kernel of a host.
    pub fn wait_synced(&self, host: usize, network: &str) -> Result<()> {
        until("the network to be synced", SOON, || {
            Ok(self.report(host, network)?.state == State::Synced)
        })
        .map(drop)
    }

    /// Returns the number of operations that would repair the kernel state of a network.
    pub fn pending_operations(&self, host: usize, network: &str) -> Result<usize> {
        Ok(self.call(host, &api::plan(network))?.operations)
    }

    /// Returns the directory of the network namespaces of a host.
    #[must_use]
    pub fn namespaces(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("netns{host}"))
    }

    /// Returns the namespace file of a network on a host, as seen from outside the agents' mount namespace.
    pub fn namespace(&self, host: usize, network: &str) -> Result<PathBuf> {
        let dir = self.namespaces(host);
        let process = self.agents.get(&host).unwrap_or(&self.mounts[host - 1]);
        // A longer name is cut, and a hash follows.
        let start: String = network.chars().take(24).chain(['-']).collect();
        for entry in std::fs::read_dir(&dir)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if name.starts_with(&start) && !name.ends_with(".id") {
                let root = PathBuf::from(format!("/proc/{}/root", process.id()));
                let below = dir.strip_prefix("/").unwrap_or(&dir);
                return Ok(root.join(below).join(name));
            }
        }
        bail!("network {network} has no namespace on host {host}")
    }

    /// Runs a command in the namespace of a network on a host, such as a change that the agent has to repair.
    pub fn run_in_network(&self, host: usize, network: &str, line: &str) -> Result<String> {
        run_in(&self.namespace(host, network)?, line)
    }

    /// Starts a container on a host and registers it. `number` is the last byte of its addresses.
    pub fn container(
        &self,
        host: usize,
        network: &str,
        number: u8,
        subnets: &[&str],
    ) -> Result<Container> {
        let container = self.unregistered_container(host, network, number, subnets)?;
        self.register(host, &container)?;
        Ok(container)
    }

    /// Starts a container on a host, and lets the agent attach it to a network that is defined for the cluster.
    pub fn attached_container(&self, host: usize, network: &str, name: &str) -> Result<Container> {
        let mut container = Container::new(network, 0, &[])?;
        let endpoint = self.call(host, &container.attach_call(name)?)?;
        container.addresses = endpoint.addresses.iter().map(ToString::to_string).collect();
        (container.endpoint, container.mac) = (name.to_owned(), endpoint.mac);
        Ok(container)
    }

    /// Starts a container on a host without a record, so that it can replace another one later.
    pub fn unregistered_container(
        &self,
        host: usize,
        network: &str,
        number: u8,
        subnets: &[&str],
    ) -> Result<Container> {
        let container = Container::new(network, number, subnets)?;
        self.attach(host, &container)?;
        Ok(container)
    }

    /// Connects a container to its network on a host.
    fn attach(&self, host: usize, container: &Container) -> Result<()> {
        let network = &container.network;
        until("the network's bridge to exist", SOON, || {
            Ok(self
                .namespace(host, network)
                .is_ok_and(|path| bridge(&path).is_ok()))
        })?;
        let report = self.report(host, network)?;
        let mtu = report.segments.first().context("a segment")?.mtu;
        container.join(&self.namespace(host, network)?, &mtu.to_string())
    }

    /// Writes the records of a container through the agent of its host.
    pub fn register(&self, host: usize, container: &Container) -> Result<()> {
        self.write_records(host, container, Endpoint::put)
    }

    /// Writes the records of a container that has moved to a host, or that replaces others with its addresses.
    pub fn take_over(&self, host: usize, container: &Container) -> Result<()> {
        self.write_records(host, container, Endpoint::take_over)
    }

    fn write_records(
        &self,
        host: usize,
        container: &Container,
        request: fn(&Endpoint, &str, &str) -> Call<()>,
    ) -> Result<()> {
        for (index, address) in container.addresses.iter().enumerate() {
            let record = Endpoint {
                address: address.clone(),
                mac: container.mac.clone(),
            };
            let key = format!("{}-{index}", container.endpoint);
            self.call(host, &request(&record, &container.network, &key))?;
        }
        Ok(())
    }

    /// Replaces the config file of all agents and makes the agent of a host read it again.
    pub fn reload(&self, host: usize, config: &str) -> Result<()> {
        std::fs::write(self.dir.path().join("config.json"), config)?;
        self.agent(host)?.signal(Signal::HUP)
    }

    /// Creates an entry through the agent of a host. Its value is not checked, unlike that of a registered endpoint.
    pub fn create_entry(
        &self,
        host: usize,
        (network, table): (&str, &str),
        key: &str,
        value: &[u8],
    ) -> Result<()> {
        let value = http::encode(&STANDARD.encode(value));
        let query = format!("nid={network}&tname={table}&key={key}&value={value}");
        let answer = self.get(host, &format!("/createentry?{query}"))?;
        ensure!(answer == "OK", "entry {key} was not created: {answer}");
        Ok(())
    }

    /// Creates or replaces an endpoint record through the agent of a host.
    pub fn write_endpoint(
        &self,
        host: usize,
        network: &str,
        key: &str,
        record: &EndpointRecord,
    ) -> Result<()> {
        let value = http::encode(&STANDARD.encode(record.encode()));
        let query = format!("nid={network}&tname={ENDPOINT_TABLE}&key={key}&value={value}");
        let mut answer = self.get(host, &format!("/createentry?{query}"))?;
        if answer.contains("already exists") {
            answer = self.get(host, &format!("/updateentry?{query}"))?;
        }
        ensure!(answer == "OK", "record {key} was not written: {answer}");
        Ok(())
    }

    /// Deletes an endpoint record through the agent of a host.
    pub fn delete_endpoint(&self, host: usize, network: &str, key: &str) -> Result<()> {
        let target = format!("/deleteentry?nid={network}&tname={ENDPOINT_TABLE}&key={key}");
        let answer = self.get(host, &target)?;
        ensure!(answer == "OK", "record {key} was not deleted: {answer}");
        Ok(())
    }

    /// Makes the agent of a host check and repair the services of a network now. Its next periodic check is then
    /// seconds away.
    pub fn repair_services(&self, host: usize, network: &str) -> Result<()> {
        self.call(host, &api::repair_services(network)).map(drop)
    }

    /// Removes the interface of a container from a host and keeps its records.
    pub fn detach(&self, host: usize, container: &Container) -> Result<()> {
        let line = format!("ip link del {}", container.veth);
        self.run_in_network(host, &container.network, &line)?;
        Ok(())
    }
}

impl Container {
    /// Starts a container without a network interface. `number` is the last byte of its addresses.
    ///
    /// It ends with the thread that has started it.
    pub fn new(network: &str, number: u8, subnets: &[&str]) -> Result<Self> {
        let mut unshare = Command::new("unshare");
        unshare.arg("--net");
        let process = sleeping(unshare)?;
        let address = |subnet: &&str| {
            let (net, prefix) = subnet.split_once('/').context("a subnet with a prefix")?;
            let ip = match net.parse()? {
                IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() + u32::from(number)).into()),
                IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() + u128::from(number)).into()),
            };
            Ok(format!("{ip}/{prefix}"))
        };
        Ok(Self {
            endpoint: format!("endpoint{number}"),
            addresses: subnets.iter().map(address).collect::<Result<_>>()?,
            mac: format!("02:42:0a:00:00:{number:02x}"),
            network: network.to_owned(),
            veth: format!("c{}", process.id()),
            process,
        })
    }

    /// Connects the container to the bridge in the namespace of its network.
    pub(crate) fn join(&self, namespace: &Path, mtu: &str) -> Result<()> {
        let bridge = bridge(namespace)?;
        let (veth, pid) = (&self.veth, self.process.id());
        let link = format!(
            "ip link add {veth} mtu {mtu} type veth peer name eth0 mtu {mtu} netns {pid}
            ip link set {veth} master {bridge} up"
        );
        run_in(namespace, &link)?;
        let mut inside = format!(
            "ip link set lo up\nip link set eth0 address {} up\n",
            self.mac
        );
        for address in &self.addresses {
            inside += &format!("ip addr add {address} dev eth0 nodad\n");
        }
        run_in(&self.path(), &inside).map(drop)
    }

    /// Returns the settings to attach the container.
    #[must_use]
    pub fn new_endpoint(&self) -> NewAttachedEndpoint {
        NewAttachedEndpoint {
            netns: self.path(),
            ip: None,
            aliases: Vec::new(),
            ports: Vec::new(),
            access: None,
        }
    }

    /// Returns the request that attaches the container to its network under a name.
    pub fn attach_call(&self, name: &str) -> Result<Call<AttachedEndpoint>> {
        let new = self.new_endpoint();
        Ok(new.attach(&self.network, &name.to_owned().try_into()?))
    }

    /// Returns the file of its network namespace.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/ns/net", self.process.id()))
    }

    /// Runs a function in its network namespace.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        enter_file(&self.path(), work)
    }

    /// Returns one of its addresses, without the prefix length.
    pub fn ip(&self, index: usize) -> Result<IpAddr> {
        let address = self
            .addresses
            .get(index)
            .context("an address with this index")?;
        let bare = address.split('/').next().unwrap_or_default();
        Ok(bare.parse()?)
    }
}

/// Returns the record of an endpoint that belongs to no service.
#[must_use]
pub fn endpoint_record(name: &str, endpoint_ip: IpAddr) -> EndpointRecord {
    EndpointRecord {
        name: name.to_owned(),
        service_name: String::new(),
        service_id: String::new(),
        virtual_ip: None,
        endpoint_ip,
        ingress_ports: Vec::new(),
        aliases: Vec::new(),
        task_aliases: Vec::new(),
        is_service_disabled: false,
    }
}

/// Returns the name of the only bridge in a namespace.
fn bridge(namespace: &Path) -> Result<String> {
    let links = run_in(namespace, "ip -o link show type bridge")?;
    let name = links.split(": ").nth(1).context("no bridge")?;
    Ok(name.split('@').next().unwrap_or(name).to_owned())
}

/// Connects to the agent of the host that the calling thread is on.
fn connect() -> Result<Connection> {
    Connection::open((Ipv4Addr::LOCALHOST, PORT).into())
}

/// Starts a sleeping process with a command that runs its arguments. It is killed when the calling thread ends.
fn sleeping(mut command: Command) -> Result<Process> {
    command.args(["setpriv", "--pdeathsig", "KILL"]);
    command.args(["sh", "-ec", "echo ready; exec sleep infinity"]);
    let process = Process::start_command(command)?;
    process.line("ready", 1)?;
    Ok(process)
}
