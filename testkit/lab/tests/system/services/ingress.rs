//! Published ports: every host forwards to every replica, from other hosts and from itself.

use std::net::{IpAddr, Ipv4Addr, TcpListener};

use lab::hosts::run_in;

use super::*;

/// Checks that two replicas respond in turn over TCP and UDP.
fn answers(to: SocketAddr) -> Result<()> {
    let tcp = count_tcp(to, 10, WITHIN).with_context(|| format!("{to}/tcp"))?;
    let udp = count_udp(to, 10, WITHIN).with_context(|| format!("{to}/udp"))?;
    for counts in [tcp, udp] {
        ensure!(is_even(&counts, 2), "{to}: {counts:?}");
    }
    Ok(())
}

#[test]
fn published_port_works_on_every_host() -> Result<()> {
    let Some(bed) = up("ingress", 3, 137, &[])? else {
        return Ok(());
    };
    for host in 1..=3 {
        // Ports must work on hosts that forward IPv6.
        let forward = "echo 1 >/proc/sys/net/ipv6/conf/all/forwarding";
        run_in(&bed.hosts.namespace(host), forward)?;
    }
    let [one, _two] = replicas(&bed)?;
    wait_balanced(&bed, &[1, 2, 3], 2)?;
    // Includes a host without a replica, and always uses a client on another host.
    for host in 1..=3 {
        let from = host % 3 + 1;
        for ip in [
            IpAddr::from(bed.hosts.address(host)),
            IpAddr::from(bed.hosts.address_v6(host)),
        ] {
            let to = SocketAddr::new(ip, PUBLISHED);
            until("the port to respond", SOON, || {
                Ok(bed.hosts.enter(from, || count_udp(to, 2, WITHIN))?.is_ok())
            })?;
            bed.hosts.enter(from, || answers(to))??;
        }
        // From the host itself, through its own address and through loopback.
        for ip in [bed.hosts.address(host), Ipv4Addr::LOCALHOST] {
            let to = SocketAddr::from((ip, PUBLISHED));
            bed.hosts.enter(host, || answers(to))??;
        }
    }
    // From a container that reaches the host through the bridge.
    let client = &one.container;
    run_in(&client.path(), "ip route add default via 10.0.1.1")?;
    let to = SocketAddr::from((bed.hosts.address(1), PUBLISHED));
    client.enter(|| answers(to))??;
    // The container must not reach any other port of the host.
    let own = bed
        .hosts
        .enter(1, || TcpListener::bind(("0.0.0.0", 9_999)))??;
    let forbidden = SocketAddr::from((bed.hosts.address(1), 9_999));
    bed.hosts.enter(2, || {
        std::net::TcpStream::connect_timeout(&forbidden, WITHIN)
    })??;
    let short = Duration::from_millis(300);
    let reached = client.enter(|| std::net::TcpStream::connect_timeout(&forbidden, short))?;
    ensure!(reached.is_err(), "a container reached the host");
    drop(own);
    Ok(())
}

#[test]
fn published_port_is_removed_completely() -> Result<()> {
    let Some(mut bed) = up("gone", 2, 144, &[])? else {
        return Ok(());
    };
    let [one] = replicas(&bed)?;
    wait_balanced(&bed, &[1, 2], 1)?;
    let to = SocketAddr::from((bed.hosts.address(1), PUBLISHED));
    let is_open = |bed: &Overlay| -> Result<bool> {
        Ok(bed
            .hosts
            .enter(2, || EchoConnection::open(to, WITHIN))?
            .is_ok())
    };
    until("the port to be open", SOON, || is_open(&bed))?;
    one.register(&bed, |record| record.ingress_ports.clear())?;
    until("the port to be closed", SOON, || {
        let tried = bed.hosts.enter(2, || EchoConnection::open(to, WITHIN))?;
        Ok(tried.is_err_and(|error| format!("{error:#}").contains("refused")))
    })?;
    until("the port to be free", SOON, || {
        let tried = bed
            .hosts
            .enter(1, || TcpListener::bind(("0.0.0.0", PUBLISHED)))?;
        Ok(tried.is_ok())
    })?;
    one.register(&bed, |_| ())?;
    until("the port to be open again", SOON, || is_open(&bed))?;
    // The cleanup command removes everything after a kill.
    let traces =
        |bed: &Overlay, host| run_in(&bed.hosts.namespace(host), "nft list ruleset; ip -o link");
    until("the rules of the other host", SOON, || {
        Ok(traces(&bed, 2)?.contains("networkdb-ingress"))
    })?;
    bed.end(2, Signal::KILL)?;
    let mut cleanup = bed.on(2)?;
    cleanup.arg(lab::e2e::process::binary()?);
    cleanup.args(["datapath", "cleanup", "--data-path-dir"]);
    let output = cleanup.arg(bed.namespaces(2)).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    ensure!(text.contains("network ov1: removed"), "{output:?}");
    let left = traces(&bed, 2)?;
    ensure!(!left.contains("networkdb"), "{left}");
    // Leaving the network removes everything from the host.
    let left = bed.get(1, "/leavenetwork?nid=ov1")?;
    ensure!(left == "OK", "{left}");
    until("the rules to be removed", SOON, || {
        Ok(!traces(&bed, 1)?.contains("networkdb"))
    })?;
    Ok(())
}

#[test]
fn published_port_in_use_is_reported_and_bound_later() -> Result<()> {
    let Some(bed) = up("inuse", 2, 138, &[])? else {
        return Ok(());
    };
    let other = bed
        .hosts
        .enter(2, || TcpListener::bind(("0.0.0.0", PUBLISHED)))??;
    let [_one] = replicas(&bed)?;
    let error = |host: usize| -> Result<String> {
        Ok(report(&bed, host)?.syncs.last_error.unwrap_or_default())
    };
    until("the port to be reported", SOON, || {
        Ok(error(2)?.contains("port 8080/tcp is in use by another program"))
    })?;
    ensure!(error(1)?.is_empty(), "{}", error(1)?);
    // The other program keeps the port. The UDP port and the VIP of the service still work.
    let taken = SocketAddr::from((bed.hosts.address(2), PUBLISHED));
    let reached = bed
        .hosts
        .enter(1, || std::net::TcpStream::connect_timeout(&taken, WITHIN))?;
    ensure!(reached.is_ok(), "{reached:?}");
    other.accept()?;
    until("the UDP port to respond", SOON, || {
        Ok(bed.hosts.enter(1, || query_udp(taken, WITHIN))?.is_ok())
    })?;
    drop((reached, other));
    until(
        "the port to be published",
        SOON,
        || Ok(error(2)?.is_empty()),
    )?;
    bed.hosts
        .enter(1, || EchoConnection::open(taken, WITHIN))??;
    Ok(())
}

#[test]
fn unavailable_load_balancer_is_reported_at_start() -> Result<()> {
    if hosts::is_skipped()? {
        return Ok(());
    }
    let hosts = hosts::Hosts::up(&format!("svnonft{}", std::process::id() % 10_000), 1, 140)?;
    // Hides the program from this agent only.
    let line = "command -v nft | xargs -r mount --bind /dev/null; exec \"$@\"";
    let mut command = hosts.command(1)?;
    command.args(["sh", "-ec", line, "sh"]);
    command.arg(lab::e2e::process::binary()?);
    command.args(["agent", "--data-path", "on", "--bind-port", "0"]);
    command.args(["--load-balancer", "nftables"]);
    let output = command.output()?;
    let text = String::from_utf8_lossy(&output.stderr);
    let reason = "--load-balancer nftables: the program nft is not installed";
    ensure!(
        output.status.code() == Some(1) && text.contains(reason),
        "{text}"
    );
    Ok(())
}
