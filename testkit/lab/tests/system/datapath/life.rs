//! Restarting agents, dead hosts, moving containers, and interrupted gossip.

use std::collections::BTreeSet;
use std::ops::Range;

use daemon::api::{Endpoint, delete_endpoint};
use overlay_sync::reconcile::report::State;

use super::*;

/// Interval between requests to containers.
const PERIOD: Duration = Duration::from_millis(2);

/// Records of three containers with two addresses each.
const ENTRIES: usize = 6;

/// Returns the host of a task.
fn host_of(round: u8) -> usize {
    usize::from(round % 3) + 1
}

/// Returns the address of a task. Later tasks reuse it.
fn address_of(round: u8) -> IpAddr {
    IpAddr::from([10, 0, 1, 100 + round % 5])
}

/// Creates hosts with a container and an [`Echo`] on each.
fn populated(name: &str, count: u8, subnet: u8, args: &[&str]) -> Result<Option<Populated>> {
    let all = [&["--network", "ov1"], args].concat();
    let Some(bed) = up_with(name, count.into(), subnet, CONFIG, &all)? else {
        return Ok(None);
    };
    let (containers, echoes) = connected(&bed, count, count)?;
    Ok(Some(Populated {
        bed,
        containers,
        _echoes: echoes,
    }))
}

struct Populated {
    bed: Overlay,
    containers: Vec<Container>,
    _echoes: Vec<Echo>,
}

impl Populated {
    fn pinger(&self, from: usize, to: usize) -> Result<Pinger> {
        let to = self.containers[to].ip(0)?;
        Pinger::start(&self.containers[from], to, PERIOD)
    }

    /// Returns the number of forwarding entries for remote endpoints on a host.
    fn rows(&self, host: usize) -> Result<usize> {
        let segments = self.bed.report(host, "ov1")?.segments;
        Ok(segments.first().context("a segment")?.fdb)
    }

    /// Returns the addresses of remote endpoints in the neighbour table of a host.
    fn neighbours(&self, host: usize) -> Result<BTreeSet<IpAddr>> {
        let rows = self
            .bed
            .run_in_network(host, "ov1", "ip neigh show nud permanent")?;
        rows.lines()
            .map(|row| Ok(row.split(' ').next().unwrap_or_default().parse()?))
            .collect()
    }

    /// Returns the expected result of [`Self::neighbours`]: addresses of containers and tasks on other hosts.
    fn remote(&self, host: usize, tasks: Range<u8>) -> Result<BTreeSet<IpAddr>> {
        let mut addresses: BTreeSet<_> = tasks
            .filter(|&round| host_of(round) != host)
            .map(address_of)
            .collect();
        for (other, container) in (1..).zip(&self.containers) {
            if other != host {
                addresses.extend([container.ip(0)?, container.ip(1)?]);
            }
        }
        Ok(addresses)
    }

    fn state(&self, host: usize) -> Result<State> {
        Ok(self.bed.report(host, "ov1")?.state)
    }

    /// Returns the number of endpoint records that readers see on a host.
    fn entries(&self, host: usize) -> Result<usize> {
        let table = "/gettable?nid=ov1&tname=overlay_peer_table&unsafe";
        let text = self.bed.get(host, table)?;
        let mut lines = text.lines();
        let count = lines.find_map(|line| line.strip_prefix("total entries: "));
        Ok(count.context("a number of entries")?.parse()?)
    }

    fn check_entries(&self, hosts: &[usize]) -> Result<()> {
        for host in hosts {
            let entries = self.entries(*host)?;
            ensure!(entries == ENTRIES, "host {host} shows {entries} endpoints");
        }
        Ok(())
    }

    /// Ends the agents of some hosts, and starts them again after a while.
    fn restart(&mut self, hosts: &[usize], signal: Signal, time: Duration) -> Result<()> {
        for host in hosts {
            self.bed.end(*host, signal)?;
        }
        thread::sleep(time);
        let others: Vec<usize> = (1..=3).filter(|host| !hosts.contains(host)).collect();
        self.check_entries(&others)?;
        for host in hosts {
            self.bed.start(*host)?;
        }
        Ok(())
    }
}

/// Makes and ends an outage that lasts for some time.
type Outage = fn(&mut Populated, Duration) -> Result<()>;

/// Acts and failures that concern agents only.
const OUTAGES: [(&str, Outage); 5] = [
    ("an agent is restarted", |net, _| {
        net.restart(&[1], Signal::TERM, Duration::ZERO)
    }),
    ("an agent is killed and started again later", |net, time| {
        net.restart(&[1], Signal::KILL, time)
    }),
    ("all agents are upgraded one after the other", |net, _| {
        (1..=3).try_for_each(|host| net.restart(&[host], Signal::TERM, Duration::ZERO))
    }),
    ("all agents are stopped for a while", |net, time| {
        net.restart(&[1, 2, 3], Signal::TERM, time)
    }),
    ("the gossip port is blocked", |net, time| {
        net.bed.hosts.add_faults("block=udp:7946")?;
        net.bed.hosts.add_faults("block=tcp:7946")?;
        thread::sleep(time);
        net.check_entries(&[1, 2, 3])?;
        net.bed.hosts.clear_faults()
    }),
];

/// `TESTKIT_OUTAGE_SECONDS` sets the time. It must be longer than the detection of a failure.
#[test]
fn outage_of_agents_costs_no_packet() -> Result<()> {
    let seconds = std::env::var("TESTKIT_OUTAGE_SECONDS").unwrap_or_else(|_| "4".to_owned());
    let time = Duration::from_secs(seconds.parse().context("TESTKIT_OUTAGE_SECONDS")?);
    let Some(mut net) = populated("outage", 3, 111, &["--preset", "fast"])? else {
        return Ok(());
    };
    for (what, run) in OUTAGES {
        let pingers = [net.pinger(0, 1)?, net.pinger(1, 0)?, net.pinger(1, 2)?];
        run(&mut net, time).context(what)?;
        for host in 1..=3 {
            until("all agents to be back", 3 * SOON, || {
                let is_back = net.state(host)? == State::Synced && net.entries(host)? == ENTRIES;
                Ok(is_back && net.bed.pending_operations(host, "ov1")? == 0)
            })
            .context(what)?;
            ensure!(net.rows(host)? == 2, "{what}: host {host}");
        }
        for pinger in pingers {
            let ping = pinger.stop()?;
            note(&format!("{what}: {ping:?}"));
            ensure!(ping.lost == 0, "{what}: {ping:?}");
        }
    }
    Ok(())
}

#[test]
fn host_leaves_for_good_only_without_containers_or_by_force() -> Result<()> {
    let Some(net) = populated("leave", 2, 116, &[])? else {
        return Ok(());
    };
    let leave = |more: &[&str]| -> Result<_> {
        let mut command = net.bed.on(2)?;
        command
            .arg(binary()?)
            .args(["leave", "--agent", "127.0.0.1:2000"]);
        Ok(command.args(more).output()?)
    };
    let refused = leave(&[])?;
    let text = String::from_utf8_lossy(&refused.stderr);
    ensure!(refused.status.code() == Some(1), "{refused:?}");
    ensure!(text.contains(&net.containers[1].endpoint), "{text}");
    ensure!(
        net.rows(1)? == 1 && net.rows(2)? == 1,
        "nothing has changed"
    );
    let left = leave(&["--force"])?;
    ensure!(left.status.code() == Some(0), "{left:?}");
    ensure!(net.bed.namespace(2, "ov1").is_err(), "it is still there");
    until("the rows of the host to be removed", SOON, || {
        Ok(net.rows(1)? == 0)
    })?;
    Ok(())
}

#[test]
fn moved_container_stays_reachable() -> Result<()> {
    let Some(mut net) = populated("move", 3, 112, &[])? else {
        return Ok(());
    };
    // Moves from host 2 to host 3 and back, with requests from host 1 and from the new host.
    for (from, to) in [(2, 3), (3, 2)] {
        let moved = net.bed.unregistered_container(to, "ov1", 12, &SUBNETS)?;
        let _echo = Echo::start(&moved, 0)?;
        let pingers = [net.pinger(0, 1)?, net.pinger(2, 1)?];
        net.bed.take_over(to, &moved)?;
        net.bed.detach(from, &net.containers[1])?;
        net.containers[1] = moved;
        wait_reachable(&net.containers[0], net.containers[1].ip(0)?)?;
        wait_reachable(&net.containers[2], net.containers[1].ip(0)?)?;
        for pinger in pingers {
            let ping = pinger.stop()?;
            note(&format!(
                "container moved from host {from} to {to}: {ping:?}"
            ));
            ensure!(ping.lost < ping.sent, "{ping:?}");
        }
        until("all kernels to match", SOON, || {
            let mut differ = 0;
            for host in 1..=3 {
                differ += net.bed.pending_operations(host, "ov1")?;
            }
            Ok(differ == 0)
        })?;
        wait_reachable(&net.containers[0], net.containers[1].ip(0)?)?;
    }
    Ok(())
}

#[test]
fn entries_of_a_dead_host_are_hidden_in_time() -> Result<()> {
    let Some(net) = populated("dead", 3, 113, &["--preset", "fast"])? else {
        return Ok(());
    };
    // Load can only add time, so the shortest run counts.
    let mut shortest = Duration::MAX;
    for _ in 0..3 {
        net.bed.hosts.add_faults("partition=1,2|3")?;
        let took = until("the entries to be hidden", SOON, || {
            Ok(net.entries(1)? == ENTRIES - 2)
        })?;
        shortest = shortest.min(took);
        ensure!(net.rows(1)? == 2, "rows do not follow the failure detector");
        net.bed.hosts.clear_faults()?;
        for host in 1..=3 {
            until("all entries to be back", SOON, || {
                Ok(net.entries(host)? == ENTRIES)
            })?;
        }
    }
    note(&format!("entries of a dead host hidden after {shortest:?}"));
    // With this preset a failure is detected within 2 s.
    ensure!(shortest <= Duration::from_secs(3), "{shortest:?}");
    wait_reachable(&net.containers[0], net.containers[2].ip(0)?)
}

#[test]
fn flapping_links_leave_no_stale_address() -> Result<()> {
    // Scenario of moby#50551: delay 100 ms, jitter 200 ms, loss 1 %, while endpoints are created and deleted.
    let Some(net) = populated("flap", 3, 115, &["--preset", "fast"])? else {
        return Ok(());
    };
    net.bed
        .hosts
        .add_faults("delay=50ms jitter=100ms loss=1% seed=50551")?;
    for round in 0..20_u8 {
        let host = host_of(round);
        let task = Endpoint {
            address: format!("{}/24", address_of(round)),
            mac: format!("02:42:0a:00:01:{round:02x}"),
        };
        // The record of the last task with this address may still be there.
        let put = task.take_over("ov1", &format!("task-{round}"));
        net.bed.call(host, &put)?;
        if let Some(old) = round.checked_sub(3) {
            // Deleted by the host that created it, as a scheduler replaces a task.
            let host = host_of(old);
            let delete = delete_endpoint("ov1", &format!("task-{old}"));
            net.bed.call(host, &delete)?;
        }
        thread::sleep(Duration::from_millis(100));
    }
    for host in 1..=3 {
        let expected = net.remote(host, 17..20)?;
        let mut found = BTreeSet::new();
        // Allows for hosts that keep suspecting each other.
        until(
            "only the last tasks and the containers to remain",
            3 * SOON,
            || {
                found = net.neighbours(host)?;
                Ok(found == expected && net.bed.pending_operations(host, "ov1")? == 0)
            },
        )
        .with_context(|| format!("host {host} has {found:?} in place of {expected:?}"))?;
    }
    Ok(())
}
