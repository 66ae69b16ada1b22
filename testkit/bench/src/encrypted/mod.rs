//! An encrypted network beside its rivals: with the kernel's WireGuard in a virtual machine, and with our process on this one.
//!
//! Hosts 1 to 3 are a cluster, and so have the rules for relays. The ways lead from host 1 to host 2, or from host 4 to host 5. They
//! take turns with equal work, and each ratio is the median of those of the rounds. With the kernel's WireGuard, further rounds follow
//! with the fast path.

mod change_over;
mod rivals;

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use lab::e2e::process::{SOON, binary, now, testkit_binary, until};
use lab::hosts::{enter_file, run_in};
use lab::overlay::Container;
use lab::skip;
use lab::vm::{self, Outcome, Vm};
use overlay_sync::fast_path::FastPathReport;
use overlay_sync::kernel::wireguard::{Implementation, available};

pub(super) use self::change_over::run as change_over;
use self::rivals::{connect_by_ipsec, connect_directly, route, start_nebula};
use super::cost::process_seconds;
use super::figure::{Report, Unit};
use super::fleet::Fleet;
use super::rows::Mode;
use super::traffic::{
    CHUNK, CLOSE, ECHO, PORT, STREAM, add_with_spread, busy_seconds, open, serve, share_core,
};

/// Variable that is set in the virtual machine.
const IN_MACHINE: &str = "BENCH_IN_MACHINE";

/// Mount point of the control groups in that machine.
const GROUPS: &str = "/groups";

/// Variable that selects the WireGuard of an agent.
const WIREGUARD: &str = "NETWORKDB_TEST_WIREGUARD";

/// Time in which the agents finish the work that their start has caused.
const SETTLED: Duration = Duration::from_secs(5);

/// The loads, each with the name of one step, the steps of the shortest turn, and the number of connections that share them.
const LOADS: [(&str, &str, Load, u32, u32); 4] = [
    ("throughput", "128 KiB", send_blocks, 4, 1),
    ("round trips", "a round trip", exchange_bytes, 50, 1),
    ("throughput of 8", "128 KiB among 8", send_blocks, 8, 8),
    (
        "round trips of 8",
        "a round trip among 8",
        exchange_bytes,
        80,
        8,
    ),
];

type Load = fn(SocketAddr, u32) -> io::Result<()>;

/// A name, the namespace of the client, and the address of the server.
type Way = (&'static str, PathBuf, Ipv4Addr);

/// Hosts with their ways. Those whose names begin with `ours` are compared with the others.
struct Bed {
    fleet: Fleet,
    ways: Vec<Way>,
    /// The VIP of the server of our way.
    vip: Ipv4Addr,
    containers: Vec<Container>,
}

/// Counts the instructions of a whole virtual machine.
pub(super) fn kernel(mode: Mode, report: Report) -> Result<()> {
    if env::var_os(IN_MACHINE).is_none() {
        return run_in_machine(mode);
    }
    // The hosts have a `/sys` of their own, without control groups.
    let mount = format!("mkdir {GROUPS}; mount -t cgroup2 none {GROUPS}");
    run_in("/proc/self/ns/net".as_ref(), &mount)?;
    let create = "ip link add $name type wireguard";
    let (mut bed, start) = (Bed::start(create)?, now());
    let (alone, ends) = (
        bed.fleet.hosts.namespace(4),
        [bed.container()?, bed.container()?],
    );
    let server = connect_directly(&bed.fleet.hosts, [4, 5], 62, create)?;
    bed.add(
        ("WireGuard, no rules", alone, server),
        &bed.fleet.hosts.namespace(5),
    )?;
    let server = connect_by_ipsec(&bed.fleet.hosts, [&ends[0], &ends[1]])?;
    bed.add(("VXLAN in IPsec", ends[0].clone(), server), &ends[1])?;
    let instructions = || Ok(busy_seconds(start.elapsed())? * 1e9);
    let size = mode.pick((2, 1, 1), (2, 5, 10), (2, 9, 20));
    bed.compare(size, ("instructions", Unit::Number), instructions, report)?;
    let counted = run_in(&bed.fleet.hosts.namespace(5), "ip xfrm state")?;
    ensure!(
        counted.matches("oseq 0x0,").count() == 1,
        "IPsec is unused: {counted}"
    );
    bed.use_fast_path()?;
    let quantity = ("instructions with the fast path", Unit::Number);
    bed.compare(size, quantity, instructions, report)?;
    let [client, server] = [bed.fast_path(1)?, bed.fast_path(2)?];
    let is_used = client.connections > 0 && client.fast_packets > 0 && server.fast_packets > 0;
    ensure!(is_used, "the fast path is unused: {client:?}, {server:?}");
    Ok(())
}

/// Measures the CPU time of the hosts' processes, of the client and of the server.
pub(super) fn userspace(mode: Mode, report: Report) -> Result<()> {
    if skip::unless_installed(&["wg", "wireguard-go"])? {
        return Ok(());
    }
    ensure!(
        available()? == Implementation::Userspace,
        "this kernel has WireGuard; to measure our process, set {WIREGUARD}=process"
    );
    let mut bed = Bed::start("wireguard-go $name")?;
    bed.fleet.variables.push((WIREGUARD, "no-offload"));
    bed.fleet.grow(5)?;
    let [client, server] = [bed.container()?, bed.container()?];
    attach(&bed.fleet, 4, &client, "")?;
    let address = attach(&bed.fleet, 5, &server, "")?;
    bed.add(
        ("ours without the tunnel offload", client, address),
        &server,
    )?;
    let (hosts, dir) = (&bed.fleet.hosts, tempfile::tempdir()?);
    match skip::missing_programs(&["nebula", "nebula-cert"]) {
        Some(reason) => println!("Nebula is not measured: {reason}"),
        None => bed.ways.push(start_nebula(hosts, dir.path())?),
    }
    let namespaces = [1, 2, 4, 5].map(|host| hosts.namespace(host));
    let seconds = || process_seconds(&namespaces);
    let size = mode.pick((4, 1, 10), (4, 5, 50), (4, 15, 100));
    bed.compare(size, ("CPU time", Unit::Seconds), seconds, report)
}

/// Runs this program with its arguments in a virtual machine.
fn run_in_machine(mode: Mode) -> Result<()> {
    if skip::unless_installed(&["wg"])? || skip::if_missing(vm::missing())? {
        return Ok(());
    }
    let mut machine = Vm {
        args: env::args().skip(1).collect(),
        env: vec![(IN_MACHINE.to_owned(), "1".to_owned())],
        has_tools: true,
        counts_instructions: true,
        cpus: 1,
        memory_mib: 3_000,
        limit: mode.time_limit() * 6,
        ..Vm::new(&env::current_exe()?)
    };
    for (variable, program, path) in [
        ("NETWORKDB_BIN", binary()?, "/usr/bin/networkdb"),
        ("TESTKIT_BIN", testkit_binary()?, "/usr/bin/testkit"),
    ] {
        machine.files.push((program, path.into()));
        machine.env.push((variable.to_owned(), path.to_owned()));
    }
    let outcome = machine.run(&mut io::stdout(), &mut io::stderr())?;
    ensure!(outcome == Outcome::Status(0), "the machine: {outcome:?}");
    Ok(())
}

impl Bed {
    /// Creates hosts, containers and servers. The command `create` adds the WireGuard device `$name`.
    fn start(create: &str) -> Result<Self> {
        let mut fleet = Fleet::found(binary()?, 5, 151, &["--encrypted"])?;
        fleet.grow(3)?;
        for host in 1..=5 {
            let offloads = "ethtool -K eth0 tx on tso on gso on";
            run_in(&fleet.hosts.namespace(host), offloads)?;
        }
        let vip = fleet.run(1, &["service", "create", "--network", "app", "far"])?;
        let mut bed = Self {
            fleet,
            ways: Vec::new(),
            vip: vip.trim().parse()?,
            containers: Vec::new(),
        };
        let [client, server] = [bed.container()?, bed.container()?];
        attach(&bed.fleet, 1, &client, "")?;
        let address = attach(&bed.fleet, 2, &server, "--service far")?;
        bed.add(("ours", client, address), &server)?;

        let [client, server] = [1, 2].map(|host| bed.fleet.hosts.namespace(host));
        let address = connect_directly(&bed.fleet.hosts, [1, 2], 62, create)?;
        bed.add(("WireGuard", client, address), &server)?;

        let [client, server] = [bed.container()?, bed.container()?];
        route(&bed.fleet.hosts, 1, &client)?;
        let address = route(&bed.fleet.hosts, 2, &server)?;
        bed.add(("routed containers", client, address), &server)?;
        Ok(bed)
    }

    /// Creates a namespace, and returns its path.
    fn container(&mut self) -> Result<PathBuf> {
        Ok(self
            .containers
            .push_mut(Container::new("app", 0, &[])?)
            .path())
    }

    /// Adds a way, and starts its server in a namespace.
    fn add(&mut self, way: Way, server: &Path) -> Result<()> {
        self.ways.push(way);
        start_server(server)
    }

    /// Turns the fast path on, and leaves our way, that through its VIP, and WireGuard.
    fn use_fast_path(&mut self) -> Result<()> {
        let client = self.ways[0].1.clone();
        self.ways.truncate(2);
        self.ways.push(("ours, VIP", client.clone(), self.vip));
        // The agent translates VIPs in a control group that has only processes of the container. It ends with the machine.
        let group = Path::new(GROUPS).join("client");
        fs::create_dir(&group)?;
        let first = enter_file(&client, || Command::new("sleep").arg("1d").spawn())??;
        fs::write(group.join("cgroup.procs"), first.id().to_string())?;
        for (host, groups) in [(1, 1), (2, 0)] {
            let settings = [
                "config",
                "set",
                "fast-path=true",
                "network-diagnostic-port=2000",
            ];
            self.fleet.run(host, &settings)?;
            until("the fast path", SOON, || {
                let state = self.fast_path(host)?;
                Ok(state.addresses == 2 && state.control_groups >= groups)
            })
            .with_context(|| format!("host {host} has {:?}", self.fast_path(host)))?;
        }
        fs::write(group.join("cgroup.procs"), "0")?;
        Ok(())
    }

    fn fast_path(&self, host: usize) -> Result<FastPathReport> {
        let get = "wget -qO- http://127.0.0.1:2000/v1/fast-path";
        let text = run_in(&self.fleet.hosts.namespace(host), get)?;
        Ok(serde_json::from_str(&text)?)
    }

    /// Reports the cost of each way, as the growth of `meter`, and our speed relative to the others. `loads` is the number of
    /// [`LOADS`] to use.
    fn compare(
        &self,
        (loads, rounds, length): (usize, usize, u32),
        (quantity, unit): (&str, Unit),
        meter: impl Fn() -> Result<f64>,
        report: Report,
    ) -> Result<()> {
        for (name, from, to) in &self.ways {
            until(name, SOON, || {
                enter_file(from, || open((*to, PORT).into(), CLOSE).is_ok())
            })?;
        }
        thread::sleep(SETTLED);
        for &(what, step, load, steps, connections) in &LOADS[..loads] {
            let (count, steps) = (self.ways.len(), steps * length);
            let mut costs = vec![Vec::new(); count];
            for index in (0..rounds).flat_map(|round| round..round + count) {
                let ((name, from, to), before) = (&self.ways[index % count], meter()?);
                let work = || load((*to, PORT).into(), steps / connections);
                let turn = || share_core().and_then(|()| in_parallel(connections, work));
                enter_file(from, turn)?.context(*name)?;
                costs[index % count].push((meter()? - before) / f64::from(steps));
            }
            for ((name, ..), costs) in self.ways.iter().zip(&costs) {
                report.add(format!("{quantity} for {step}: {name}"), unit, costs);
            }
            let named = self.ways.iter().map(|it| it.0).zip(&costs);
            let (own, rivals): (Vec<_>, Vec<_>) = named.partition(|it| it.0.starts_with("ours"));
            for (way, ours) in own {
                for (name, other) in &rivals {
                    let ratios = other.iter().zip(ours).map(|(other, ours)| other / ours);
                    let what = format!("{what} by {quantity}, {way} / {name}");
                    add_with_spread(report, &what, Unit::Number, &Vec::from_iter(ratios));
                }
            }
        }
        Ok(())
    }
}

/// Attaches a container to the encrypted network, and returns its address.
fn attach(fleet: &Fleet, host: usize, container: &Path, flags: &str) -> Result<Ipv4Addr> {
    let line = format!(
        "attach --network app --name end{host} --netns {} {flags}",
        container.display()
    );
    let printed = fleet.run(host, &Vec::from_iter(line.split_whitespace()))?;
    Ok(printed
        .trim()
        .split('/')
        .next()
        .unwrap_or_default()
        .parse()?)
}

/// Starts a server in a namespace. Its threads end with the process of the row.
fn start_server(namespace: &Path) -> Result<()> {
    let listener = enter_file(namespace, || TcpListener::bind(("0.0.0.0", PORT)))??;
    // An error ends one connection.
    let start = |client| drop(thread::spawn(|| serve(client)));
    thread::spawn(move || share_core().map(|()| listener.incoming().flatten().for_each(start)));
    Ok(())
}

/// Runs `work` on some threads, which have the namespace and the core of this one.
fn in_parallel(count: u32, work: impl Fn() -> io::Result<()> + Sync) -> io::Result<()> {
    thread::scope(|scope| {
        let threads = Vec::from_iter((0..count).map(|_| scope.spawn(&work)));
        threads
            .into_iter()
            .try_for_each(|it| it.join().expect("no panic"))
    })
}

/// Sends blocks, and waits until the server has read them.
fn send_blocks(to: SocketAddr, count: u32) -> io::Result<()> {
    let (mut server, block) = (open(to, STREAM)?, vec![0; CHUNK]);
    (0..count).try_for_each(|_| server.write_all(&block))?;
    server.shutdown(Shutdown::Write)?;
    server.read_exact(&mut [0])
}

fn exchange_bytes(to: SocketAddr, count: u32) -> io::Result<()> {
    let mut server = open(to, ECHO)?;
    server.read_exact(&mut [0])?;
    (1..count).try_for_each(|_| {
        server.write_all(&[ECHO])?;
        server.read_exact(&mut [0])
    })
}
