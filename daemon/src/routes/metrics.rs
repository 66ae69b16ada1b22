//! Metrics of the data path. Names and units follow the Prometheus conventions.

use diagnostic::{Families, Labels};
use overlay_sync::driver::DataPath;
use overlay_sync::fast_path::FastPathReport;
use overlay_sync::model::isolation::Isolation;
use overlay_sync::probe::report::TunnelState;
use overlay_sync::reconcile::report::{NetworkReport, State, SyncReport};
use overlay_sync::reconcile::services::{Balancing, ServicesReport};

/// Collects the metric families; empty if the data path has stopped.
pub(super) async fn families(path: DataPath) -> Families {
    let mut families = Families::default();
    let Ok(reports) = path.reports().await else {
        return families;
    };
    states(&mut families, &reports);
    rows(&mut families, &reports);
    drift(&mut families, &reports);
    syncs(&mut families, &reports);
    tunnels(&mut families, &reports);
    balancing(&mut families, path.balancing());
    if let Ok(reports) = path.services().await {
        services(&mut families, &reports);
    }
    if let Ok(report) = path.fast_path().await {
        fast_path(&mut families, &report);
    }
    let isolated = path.refusals().await.unwrap_or_default();
    families.gauges(
        "isolation_enforced",
        "1 for an isolated network that drops packets, 0 for one that only watches.",
        "network",
        isolated
            .iter()
            .map(|(id, it)| (id.as_str(), f64::from(u8::from(it.0 == Isolation::On)))),
    );
    families.gauges(
        "isolation_refused",
        "Combinations of client, server and port that this host lists as refused.",
        "network",
        isolated
            .iter()
            .map(|(id, it)| (id.as_str(), it.1.len() as f64)),
    );
    families
}

/// Adds the state and the counters of the fast path.
fn fast_path(families: &mut Families, report: &FastPathReport) {
    let is_whole = report.problems.is_empty();
    let states = [
        ("on", report.on && is_whole),
        ("limited", report.on && !is_whole),
        ("off", !report.on),
    ];
    families.gauges(
        "fast_path",
        "State of the fast path on this host: 1 for the current one.",
        "state",
        states.map(|(name, is_current)| (name, f64::from(u8::from(is_current)))),
    );
    families.counters(
        "fast_path_packets_total",
        "VXLAN packets that the fast path has seen, by the path that they took. Merged packets count once.",
        "path",
        [("fast", report.fast_packets), ("ordinary", report.ordinary_packets)],
    );
    families.counter(
        "fast_path_connections_total",
        "Connections to VIPs that were translated at connect time.",
        report.connections,
    );
    families.counter(
        "fast_path_drift_total",
        "External changes of the fast path that were repaired.",
        report.drift,
    );
}

/// Adds the state of load balancing.
fn balancing(families: &mut Families, current: &Balancing) {
    let states = [
        ("on", *current == Balancing::On),
        ("off", *current == Balancing::Off),
        ("unavailable", matches!(current, Balancing::Unavailable(_))),
    ];
    families.gauges(
        "services_balancing",
        "State of load balancing on this host: 1 for the current one.",
        "state",
        states.map(|(name, is_current)| (name, f64::from(u8::from(is_current)))),
    );
}

/// Adds the metrics of load balancing; none if it is off.
fn services(families: &mut Families, reports: &[ServicesReport]) {
    let mut members = Vec::new();
    for report in reports {
        let all = || report.services.iter().flat_map(|service| &service.members);
        for state in ["active", "draining", "drained"] {
            let count = all().filter(|member| member.state == state).count();
            let labels = [("network", report.network.as_str()), ("state", state)];
            members.push((labels, count as f64));
        }
    }
    let now = |read: fn(&ServicesReport) -> f64| {
        let levels = reports.iter();
        levels.map(move |report| (report.network.as_str(), read(report)))
    };
    families.gauges(
        "services",
        "Services, by network.",
        "network",
        now(|report| report.services.len() as f64),
    );
    families.gauges(
        "services_refused",
        "Addresses and ports that were requested by services but not assigned.",
        "network",
        now(|report| {
            let refused = report.services.iter().map(|service| service.refused.len());
            refused.sum::<usize>() as f64
        }),
    );
    families.labelled_gauges(
        "service_members",
        "Backends of services, by state.",
        samples(&members),
    );
    services_work(families, reports);
}

/// Adds the metrics of operations on services.
fn services_work(families: &mut Families, reports: &[ServicesReport]) {
    let each = |read: fn(&ServicesReport) -> u64| {
        let counts = reports.iter();
        counts.map(move |report| (report.network.as_str(), read(report)))
    };
    families.counters(
        "services_drift_total",
        "External changes of services that were repaired.",
        "network",
        each(|report| report.drift),
    );
    families.counters(
        "services_failures_total",
        "Operations on services that the kernel rejected.",
        "network",
        each(|report| report.failures),
    );
    families.counters(
        "services_operations_total",
        "Operations on services.",
        "network",
        each(|report| report.syncs.operations),
    );
    let all = reports.iter();
    let seconds = Vec::from_iter(all.flat_map(|it| durations(&it.network, &it.syncs)));
    families.labelled_gauges(
        "services_sync_seconds",
        "Duration of the last full comparison of all services and of the last incremental change.",
        samples(&seconds),
    );
    families.gauges(
        "services_full_sync_age_seconds",
        "Time since the last full comparison of all services with the kernel.",
        "network",
        reports
            .iter()
            .filter_map(|report| Some((report.network.as_str(), report.syncs.full_seconds_ago?))),
    );
}

/// Adds the results of the tunnel probes; none if probes are off.
fn tunnels(families: &mut Families, reports: &[NetworkReport]) {
    let states = [
        ("unknown", TunnelState::Unknown),
        ("passing", TunnelState::Passing),
        ("mtu-mismatch", TunnelState::MtuMismatch),
        ("silent", TunnelState::Silent),
        ("unreachable", TunnelState::Unreachable),
        ("lossy", TunnelState::Lossy),
    ];
    let [mut hosts, mut times] = [Vec::new(), Vec::new()];
    let mut probes = Vec::new();
    for report in reports {
        let Some(tunnels) = &report.tunnels else {
            continue;
        };
        let network = ("network", report.network.as_str());
        for (name, state) in states {
            let count = tunnels
                .iter()
                .filter(|tunnel| tunnel.state == state)
                .count();
            hosts.push(([network, ("state", name)], count as f64));
        }
        let (sent, lost) = tunnels.iter().fold((0, 0), |(sent, lost), tunnel| {
            (sent + tunnel.sent, lost + tunnel.lost)
        });
        probes.push(([network, ("outcome", "sent")], sent));
        probes.push(([network, ("outcome", "lost")], lost));
        let mut trips: Vec<f64> = tunnels.iter().filter_map(|it| it.round_trip_ms).collect();
        trips.sort_by(f64::total_cmp);
        if let (Some(median), Some(most)) = (trips.get(trips.len() / 2), trips.last()) {
            times.push(([network, ("host", "median")], median / 1e3));
            times.push(([network, ("host", "slowest")], most / 1e3));
        }
    }
    families.labelled_gauges(
        "datapath_tunnel_hosts",
        "Other hosts, by the result of tunnel probes.",
        samples(&hosts),
    );
    families.labelled_gauges(
        "datapath_tunnel_round_trip_seconds",
        "Round-trip time to other hosts through the tunnel.",
        samples(&times),
    );
    families.labelled_counters(
        "datapath_tunnel_probes_total",
        "Small tunnel probes, sent and lost. Hosts that have left are not included.",
        samples(&probes),
    );
}

fn states(families: &mut Families, reports: &[NetworkReport]) {
    let states = [
        ("synced", State::Synced),
        ("settling", State::Settling),
        ("failing", State::Failing),
        ("unconfigured", State::Unconfigured),
        ("refused", State::Refused),
    ];
    let counts = states.map(|(name, state)| {
        let count = reports.iter().filter(|report| report.state == state);
        (name, count.count() as f64)
    });
    families.gauges(
        "datapath_networks",
        "Networks that this node is attached to, by the state of their data path.",
        "state",
        counts,
    );
}

fn rows(families: &mut Families, reports: &[NetworkReport]) {
    let mut levels: Vec<([(&str, &str); 2], f64)> = Vec::new();
    for report in reports {
        let [mut fdb, mut bridges, mut neighbours] = [0; 3];
        for segment in &report.segments {
            fdb += segment.fdb;
            bridges += segment.bridges;
            neighbours += segment.neighbours;
        }
        let pending = report.syncs.as_ref().map_or(0, |syncs| syncs.pending);
        for (kind, count) in [
            ("fdb", fdb),
            ("bridge", bridges),
            ("neighbour", neighbours),
            ("pending", pending),
            ("conflict", report.conflicts.len()),
            ("rejected", report.rejected.len()),
        ] {
            let labels = [("network", report.network.as_str()), ("kind", kind)];
            levels.push((labels, count as f64));
        }
    }
    families.labelled_gauges(
        "datapath_rows",
        "Desired forwarding, bridge and neighbour rows, rows with pending changes, conflicting claims and rejected records, by kind.",
        samples(&levels),
    );
}

fn drift(families: &mut Families, reports: &[NetworkReport]) {
    let mut counts: Vec<([(&str, &str); 2], u64)> = Vec::new();
    for report in reports {
        let drift = &report.counts.drift;
        for (kind, count) in [
            ("fdb", drift.fdb),
            ("neighbour", drift.neighbours),
            ("device", drift.devices),
            ("learned", drift.learned),
        ] {
            let labels = [("network", report.network.as_str()), ("kind", kind)];
            counts.push((labels, count));
        }
    }
    families.labelled_counters(
        "datapath_drift_repaired_total",
        "External changes of the kernel state that were repaired.",
        samples(&counts),
    );
}

fn syncs(families: &mut Families, reports: &[NetworkReport]) {
    let each = |read: fn(&NetworkReport) -> u64| {
        let counts = reports.iter();
        counts.map(move |report| (report.network.as_str(), read(report)))
    };
    families.counters(
        "datapath_failures_total",
        "Operations that the kernel rejected.",
        "network",
        each(|report| report.counts.failures),
    );
    families.counters(
        "datapath_operations_total",
        "Operations on the kernel.",
        "network",
        each(|report| report.syncs.as_ref().map_or(0, |syncs| syncs.operations)),
    );
    let mut seconds = Vec::new();
    let mut ages = Vec::new();
    for report in reports {
        let Some(syncs) = &report.syncs else {
            continue;
        };
        seconds.extend(durations(&report.network, syncs));
        ages.extend(Some(report.network.as_str()).zip(syncs.full_seconds_ago));
    }
    families.labelled_gauges(
        "datapath_sync_seconds",
        "Duration of the last full comparison and of the last incremental change.",
        samples(&seconds),
    );
    families.gauges(
        "datapath_full_sync_age_seconds",
        "Time since the last full comparison with the kernel.",
        "network",
        ages,
    );
}

/// Returns the durations of the last full sync and of the last increment.
fn durations<'a>(network: &'a str, syncs: &SyncReport) -> [([(&'a str, &'a str); 2], f64); 2] {
    let full = ("full", syncs.full_took_seconds);
    let increment = ("increment", syncs.increment_took_seconds);
    [full, increment].map(|(kind, seconds)| ([("network", network), ("kind", kind)], seconds))
}

/// Converts rows into samples that borrow the rows' labels.
fn samples<'a, T: Copy>(rows: &'a [([(&str, &str); 2], T)]) -> Vec<(&'a Labels<'a>, T)> {
    Vec::from_iter(rows.iter().map(|(labels, value)| (&labels[..], *value)))
}
