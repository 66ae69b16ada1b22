//! Harmful commands on a running host: the agent repairs the effect, or reports it with the command that repairs it.
//!
//! `TESTKIT_STRICT=1` limits the time of each repair: 100 ms if the kernel notifies the agent of the change, else a
//! second. It needs a machine that does nothing else.

use std::process::Command;

use lab::overlay::{Server, count_tcp, endpoint_record};
use overlay_sync::model::record::{PortConfig, Protocol};
use overlay_sync::reconcile::report::{FaultKind, FaultReport};

use super::*;

/// A network whose published ports are open on all hosts.
const INGRESS: &str = r#"{"overlay-networks": {"ov1": {"ingress": true, "segments":
    [{"vni": 4097, "subnets": ["10.0.1.0/24", "fd00:1::/64"]}]}}}"#;

/// Address of the service, and the port at which hosts publish it.
const SERVICE: (&str, u16) = ("10.0.1.201", 8_080);

/// Time limit of a connection.
const WITHIN: Duration = Duration::from_secs(1);

/// Sabotages in the namespace of the network, each with a condition that is true after the repair.
const IN_NETWORK: [(&str, &str); 39] = [
    // Rows.
    (
        "bridge fdb del MAC dev VXLAN",
        "bridge fdb show dev VXLAN | grep -q MAC",
    ),
    (
        "bridge fdb replace MAC dev VXLAN dst 192.0.2.99 self permanent",
        "! bridge fdb show dev VXLAN | grep -q 192.0.2.99",
    ),
    (
        "bridge fdb replace 02:00:00:00:00:98 dev VXLAN master dynamic",
        "! bridge fdb show dev VXLAN | grep -q 00:98",
    ),
    (
        "ip neigh del IP dev VXLAN",
        "ip neigh show dev VXLAN | grep -q 'IP '",
    ),
    (
        "ip neigh replace IP lladdr 02:00:00:00:00:99 dev VXLAN",
        "! ip neigh show dev VXLAN | grep -q 00:99",
    ),
    (
        "ip neigh flush dev VXLAN nud permanent",
        "ip neigh show dev VXLAN | grep -q 'IP '",
    ),
    // The VXLAN device and the bridge.
    (
        "ip link set VXLAN down",
        "ip link show VXLAN | grep -q ',UP'",
    ),
    (
        "ip link set VXLAN nomaster",
        "ip link show VXLAN | grep -q 'master BRIDGE'",
    ),
    (
        "ip link set VXLAN mtu 1300",
        "! ip link show VXLAN | grep -q 'mtu 1300'",
    ),
    ("ip link set VXLAN name other", "ip link show VXLAN"),
    (
        "ip link del VXLAN",
        "bridge fdb show dev VXLAN | grep -q MAC",
    ),
    (
        "ip link set BRIDGE down",
        "ip link show BRIDGE | grep -q ',UP'",
    ),
    (
        "ip link set BRIDGE mtu 1300",
        "! ip link show BRIDGE | grep -q 'mtu 1300'",
    ),
    (
        "ip link set BRIDGE address 02:00:00:00:00:77",
        "! ip link show BRIDGE | grep -q 00:77",
    ),
    ("ip link set BRIDGE name other", "ip link show BRIDGE"),
    (
        "ip link set BRIDGE type bridge vlan_filtering 1",
        "ip -d link show BRIDGE | grep -q 'vlan_filtering 0'",
    ),
    (
        "ip link set BRIDGE type bridge stp_state 1",
        "ip -d link show BRIDGE | grep -q 'stp_state 0'",
    ),
    // The interface of a container.
    (
        "ip link del BRIDGE",
        "ip link show PORT | grep -q 'master BRIDGE'",
    ),
    (
        "ip link set PORT nomaster",
        "ip link show PORT | grep -q 'master BRIDGE'",
    ),
    // Addresses and routes.
    ("ip link set lo down", "ip link show lo | grep -q ',UP'"),
    (
        "ip addr del 10.0.1.1/24 dev BRIDGE",
        "ip addr show BRIDGE | grep -q 10.0.1.1/24",
    ),
    (
        "ip addr del VIP/32 dev BRIDGE",
        "ip addr show BRIDGE | grep -q VIP/32",
    ),
    (
        "ip addr flush dev BRIDGE",
        "ip addr show BRIDGE | grep -q VIP/32",
    ),
    (
        "ip -6 addr flush dev BRIDGE scope link",
        "ip addr show BRIDGE | grep -q fe80",
    ),
    ("ip route del default", "ip route | grep -q default"),
    ("ip link set uplink down", "ip route | grep -q default"),
    ("ip link del uplink", "ip route | grep -q default"),
    // Settings.
    (
        "echo 0 >SYS/ipv4/ip_forward",
        "grep -q 1 SYS/ipv4/ip_forward",
    ),
    (
        "echo 0 >SYS/ipv4/conf/BRIDGE/forwarding",
        "grep -q 1 SYS/ipv4/conf/BRIDGE/forwarding",
    ),
    (
        "echo 1 >SYS/ipv6/conf/all/disable_ipv6",
        "ip addr show BRIDGE | grep -q fd00:1::1/64",
    ),
    (
        "echo 1 >SYS/ipv6/conf/BRIDGE/disable_ipv6",
        "ip addr show BRIDGE | grep -q fd00:1::1/64",
    ),
    // Rules.
    (
        "nft flush ruleset",
        "nft list table inet networkdb-services | grep -q VIP",
    ),
    (
        "nft delete table inet networkdb-services",
        "nft list table inet networkdb-services | grep -q VIP",
    ),
    (
        "nft flush chain inet networkdb-services choose",
        "nft list chain inet networkdb-services choose | grep -q vips4",
    ),
    (
        "nft delete element inet networkdb-services vips4 { VIP }",
        "nft list table inet networkdb-services | grep -q VIP",
    ),
    (
        "nft delete table inet networkdb-sources",
        "nft list table inet networkdb-sources | grep -q VIP",
    ),
    (
        "nft delete element inet networkdb-sources frontends4 { VIP }",
        "nft list table inet networkdb-sources | grep -q VIP",
    ),
    // The kernel does not report these settings.
    (
        "echo 1 >SYS/bridge/bridge-nf-call-iptables",
        "grep -q 0 SYS/bridge/bridge-nf-call-iptables",
    ),
    (
        "echo 1 >SYS/ipv4/conf/all/send_redirects",
        "grep -q 0 SYS/ipv4/conf/all/send_redirects",
    ),
];

/// Sabotages on the host.
const ON_HOST: [(&str, &str); 9] = [
    (
        "nft flush ruleset",
        "nft list table inet networkdb-ingress | grep -q 8080",
    ),
    (
        // The same as `systemctl restart nftables`.
        "printf 'flush ruleset\\ntable inet filter { chain input { type filter hook input priority 0; }; }\\n' | nft -f -",
        "nft list table inet networkdb-ingress | grep -q 8080",
    ),
    (
        "nft delete element inet networkdb-ingress ports4 { tcp . 8080 }",
        "nft list table inet networkdb-ingress | grep -q 8080",
    ),
    (
        "ip link del networkdb0",
        "ip link show networkdb0 | grep -q ',UP'",
    ),
    (
        "ip link set networkdb0 down",
        "ip link show networkdb0 | grep -q ',UP'",
    ),
    (
        "ip addr flush dev networkdb0",
        "ip addr show networkdb0 | grep -q inet",
    ),
    (
        "echo 0 >SYS/ipv4/ip_forward",
        "grep -qv 0 SYS/ipv4/ip_forward",
    ),
    ("umount NAMESPACE", "stat -f -c %T NAMESPACE | grep -q nsfs"),
    (
        "echo 0 >SYS/ipv4/conf/networkdb0/route_localnet",
        "grep -q 1 SYS/ipv4/conf/networkdb0/route_localnet",
    ),
];

/// Number of failures after which the test ends, because each takes long.
const FAILURES_MAX: usize = 4;

/// Two hosts with a container on each. The one on host 2 is the only backend of a service.
struct Lab {
    bed: Overlay,
    containers: [Container; 2],
    _echoes: [Echo; 2],
    _server: Server,
}

impl Lab {
    fn up(name: &str, subnet: u8) -> Result<Option<Self>> {
        let args = ["--network", "ov1", "--load-balancer", "nftables"];
        let Some(bed) = up_with(name, 2, subnet, INGRESS, &args)? else {
            return Ok(None);
        };
        let from = bed.container(1, "ov1", 11, &SUBNETS)?;
        let to = bed.container(2, "ov1", 12, &SUBNETS)?;
        let ip = to.ip(0)?;
        let echoes = [Echo::start(&to, 0)?, Echo::start(&to, 1)?];
        let server = to.enter(|| Server::start((ip, 80).into(), "c2"))??;
        let mut record = endpoint_record("c2", ip);
        record.service_name = "web".to_owned();
        record.service_id = "web".to_owned();
        record.virtual_ip = Some(SERVICE.0.parse()?);
        record.ingress_ports = vec![PortConfig {
            name: String::new(),
            protocol: Protocol::Tcp,
            target_port: 80,
            published_port: SERVICE.1,
        }];
        bed.write_endpoint(2, "ov1", "c2", &record)?;
        // Repairs are not counted before all records are known.
        bed.wait_synced(1, "ov1")?;
        let lab = Self {
            bed,
            containers: [from, to],
            _echoes: echoes,
            _server: server,
        };
        lab.check_traffic()?;
        Ok(Some(lab))
    }

    /// Waits until containers reach each other and the service, also through the published port of host 1.
    fn check_traffic(&self) -> Result<()> {
        let [from, to] = &self.containers;
        for index in 0..2 {
            wait_reachable(from, to.ip(index)?)?;
        }
        let vip: SocketAddr = (SERVICE.0.parse::<IpAddr>()?, 80).into();
        let published = SocketAddr::from((self.bed.hosts.address(1), SERVICE.1));
        until("the service to answer", SOON, || {
            let inside = from.enter(|| count_tcp(vip, 1, WITHIN))?;
            let outside = self
                .bed
                .hosts
                .enter(2, || count_tcp(published, 1, WITHIN))?;
            Ok(inside.is_ok() && outside.is_ok())
        })
        .map(drop)
    }

    /// Replaces the placeholders of a line.
    fn expand(&self, line: &str) -> Result<String> {
        let [from, to] = &self.containers;
        let namespace = self.bed.namespace(1, "ov1")?;
        let namespace = namespace.file_name().context("a file")?;
        let namespace = self.bed.namespaces(1).join(namespace);
        let line = line.replace("NAMESPACE", &namespace.to_string_lossy());
        let line = line.replace("MAC", &to.mac).replace("VIP", SERVICE.0);
        let line = line.replace("IP", &to.ip(0)?.to_string());
        let line = line
            .replace("VXLAN", "vxlan4097")
            .replace("BRIDGE", "br4097");
        Ok(line
            .replace("PORT", &from.veth)
            .replace("SYS", "/proc/sys/net"))
    }

    /// Runs a sabotage and checks that nothing remains of it, and that all commands agree. Returns the time until its repair.
    fn measure(&self, is_on_host: bool, harm: &str, repaired: &str) -> Result<Duration> {
        let is_strict = std::env::var_os("TESTKIT_STRICT").is_some();
        // Load can only add time.
        let mut shortest = Duration::MAX;
        for _ in 0..if is_strict { 3 } else { 1 } {
            shortest = shortest.min(self.sabotage(is_on_host, harm, repaired)?);
            self.check_traffic()?;
            until("no difference to remain", SOON, || {
                Ok(self.bed.pending_operations(1, "ov1")? == 0)
            })?;
        }
        self.bed.agreed_findings(1)?;
        let mut unreported = ["nf-call", "redirects", "localnet"].iter();
        let limit = match unreported.any(|setting| harm.contains(setting)) {
            true => Duration::from_millis(1_100),
            false => Duration::from_millis(100),
        };
        ensure!(
            !is_strict || shortest <= limit,
            "repaired after {shortest:?}"
        );
        Ok(shortest)
    }

    /// Runs a sabotage and returns the time until its repair.
    fn sabotage(&self, is_on_host: bool, harm: &str, repaired: &str) -> Result<Duration> {
        let script = format!(
            "{harm}
            start=$(date +%s%N)
            for try in $(seq 3000); do
                if {{ {repaired}; }} >/dev/null 2>&1; then
                    echo $(($(date +%s%N) - start))
                    exit
                fi
            done
            exit 9"
        );
        let script = self.expand(&script)?;
        let output = match is_on_host {
            false => self.bed.run_in_network(1, "ov1", &script)?,
            true => {
                let output = self.bed.on(1)?.args(["sh", "-ec", &script]).output()?;
                ensure!(output.status.success(), "{output:?}");
                String::from_utf8_lossy(&output.stdout).into_owned()
            }
        };
        Ok(Duration::from_nanos(output.trim().parse()?))
    }
}

#[test]
#[ignore = "takes minutes; a nightly step runs it"]
fn sabotage_is_repaired() -> Result<()> {
    let Some(lab) = Lab::up("harm", 126)? else {
        return Ok(());
    };
    let in_network = IN_NETWORK.map(|(harm, repaired)| (false, harm, repaired));
    let on_host = ON_HOST.map(|(harm, repaired)| (true, harm, repaired));
    let probe = "ip link add probe type bridge vlan_filtering 1";
    let has_vlan_filters = run_in(&lab.bed.hosts.switch(), probe).is_ok();
    let mut failures = Vec::new();
    for (is_on_host, harm, repaired) in in_network.into_iter().chain(on_host) {
        if harm.contains("vlan_filtering") && !has_vlan_filters {
            note(&format!("impossible with this kernel: {harm}"));
            continue;
        }
        match lab.measure(is_on_host, harm, repaired) {
            Ok(took) => note(&format!("repaired after {took:.0?}: {harm}")),
            Err(error) => failures.push(format!("{harm}: {error:#}")),
        }
        ensure!(failures.len() < FAILURES_MAX, "{failures:#?}");
    }
    ensure!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

#[test]
fn fault_that_needs_the_operator_is_reported_with_a_command() -> Result<()> {
    let Some(lab) = Lab::up("fault", 127)? else {
        return Ok(());
    };
    let faults = || -> Result<Vec<FaultReport>> { Ok(lab.bed.report(1, "ov1")?.faults) };
    ensure!(faults()?.is_empty(), "{:?}", faults()?);
    for (harm, kind) in [
        ("ip link set PORT down", FaultKind::InterfaceDown),
        (
            "ip link add other type bridge; ip link set PORT master other",
            FaultKind::OtherBridge,
        ),
        ("ip link del PORT", FaultKind::NoInterface),
    ] {
        lab.bed.run_in_network(1, "ov1", &lab.expand(harm)?)?;
        let mut command = String::new();
        let took = until("the fault to be reported", SOON, || {
            let found = faults()?.into_iter().find(|fault| fault.kind == kind);
            command = found.map(|fault| fault.command).unwrap_or_default();
            Ok(!command.is_empty())
        })?;
        note(&format!("reported after {took:.1?}: {harm}"));
        let agreed = lab.bed.agreed_findings(1)?;
        ensure!(!agreed.is_empty(), "{harm} is no finding");
        // The command works outside the agent's mount namespace.
        let output = Command::new("sh").args(["-c", &command]).output()?;
        ensure!(output.status.success(), "{command}: {output:?}");
        if kind != FaultKind::NoInterface {
            lab.check_traffic()?;
            until("the report to end", SOON, || Ok(faults()?.is_empty()))?;
        }
    }
    Ok(())
}
