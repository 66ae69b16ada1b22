//! `/metrics`: metrics of a node in the Prometheus text format (version 0.0.4).
//!
//! Names and units follow the Prometheus conventions: base units, `_total` for counters, one metric name for all label
//! values. All values are read at scrape time. Entries are counted by walking the tables, which takes some tens of
//! milliseconds for a million entries. The walk runs on a blocking thread, so it delays no other request.

mod family;
mod layers;
mod process;

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base::secret::hide_secrets;
use networkdb::internal::engine::{MemberState, TableStats};
use networkdb::internal::node::Timings;
use networkdb::internal::{Node, NodeTag, Stats};
use networkdb::{Closed, NetworkId};
use prometheus::{TEXT_FORMAT, TextEncoder};

use crate::http::Problem;
use crate::v1::run_blocking;
pub use family::{Families, Labels};
pub(crate) use layers::Layers;

/// Values of one network.
#[derive(Debug)]
struct Network {
    id: NetworkId,
    counts: TableStats,
    records: usize,
    memory: usize,
    queue: usize,
    peers: usize,
    is_synced: bool,
    differs_for: Duration,
}

/// Sources of the metrics.
#[derive(Clone, Debug)]
struct Sources {
    db: Node,
    layers: Layers,
}

/// Creates the router of `/metrics`.
pub(crate) fn router(db: &Node, layers: Layers) -> Router {
    let only_get = async || Problem::method("/metrics supports only GET");
    Router::new()
        .route("/metrics", get(metrics).fallback(only_get))
        .with_state(Sources {
            db: db.clone(),
            layers,
        })
}

async fn metrics(State(Sources { db, layers }): State<Sources>) -> Result<Response, Problem> {
    let mut families = Families::default();
    let ended = layers.ended_nodes();
    node(&mut families, &db, &ended).await?;
    let timings = db.timings().await?;
    networks(&mut families, &networks_of(&db, &timings, ended).await);
    let stats = db.stats().await?;
    events(&mut families, &stats);
    syncs(&mut families, &stats);
    traffic(&mut families, &stats);
    failures(&mut families, &stats);
    families.histogram(
        "apply_seconds",
        "Time from the receipt of records at a socket until they are readable on this node, once per datagram or frame.",
        &timings.applying,
    );
    families.histogram(
        "convergence_lag_seconds",
        "Time from a change of a network until a peer was known to hold the same data, including the delay before digests.",
        &timings.convergence,
    );
    for layer in layers.families().await {
        families.extend(layer.into_inner());
    }
    process::add(&mut families);
    let text = TextEncoder::new()
        .encode_to_string(&families.into_inner())
        .expect("every family has a name and samples");
    // Hide secrets in labels, because releases up to 0.1.4 accepted a token as the name of a cluster, network or
    // service.
    let text = hide_secrets(&text).into_owned();
    Ok(([(CONTENT_TYPE, TEXT_FORMAT)], text).into_response())
}

/// Adds the metrics of this node and the members it knows.
async fn node(families: &mut Families, db: &Node, ended: &BTreeSet<NodeTag>) -> Result<(), Closed> {
    let status = db.status().await?;
    families.info(
        "node_info",
        "Information about this node; the value is always 1.",
        &[
            ("version", env!("CARGO_PKG_VERSION")),
            ("node", db.id().as_str()),
            ("cluster", &status.cluster),
            ("hostname", &status.hostname),
        ],
    );
    families.gauge(
        "uptime_seconds",
        "Time since the node started.",
        status.uptime.as_secs_f64(),
    );
    families.gauge(
        "health_score",
        "0 is healthy. A higher score, up to 8, means that the node runs late and gives other members more time to answer probes.",
        f64::from(status.health_score),
    );
    families.gauge(
        "in_cluster",
        "1, or 0 from the time the node leaves the cluster until it joins one.",
        f64::from(u8::from(!status.has_left)),
    );
    families.gauge(
        "table_memory_limit_bytes",
        "Memory that the tables of all networks may use.",
        status.memory_max as f64,
    );
    let mut members = db.members().await?;
    for member in members.iter_mut().filter(|it| ended.contains(&it.id.tag())) {
        if matches!(member.state, MemberState::Down | MemberState::Heard) {
            member.state = MemberState::Left;
        }
    }
    let states = [
        ("alive", MemberState::Alive),
        ("suspect", MemberState::Suspect),
        ("down", MemberState::Down),
        ("left", MemberState::Left),
        ("heard", MemberState::Heard),
    ];
    let counted = states.map(|(name, state)| {
        let count = members.iter().filter(|member| member.state == state);
        (name, count.count() as f64)
    });
    families.gauges(
        "members",
        "Known nodes, including this one, by state.",
        "state",
        counted,
    );
    Ok(())
}

/// Reads the networks that this node is attached to. A network is skipped if the node leaves it during the call.
async fn networks_of(db: &Node, timings: &Timings, ended: BTreeSet<NodeTag>) -> Vec<Network> {
    let mut networks = Vec::new();
    for (id, differs_for) in &timings.differing {
        let stats = db.network_stats(id).await;
        let (Some(stats), Some(progress)) = (stats, db.join_progress(id).await) else {
            continue;
        };
        networks.push(Network {
            id: id.clone(),
            counts: TableStats::default(),
            records: stats.entries,
            memory: stats.memory,
            queue: stats.queue,
            peers: db.peers(id).len(),
            is_synced: progress.is_done,
            differs_for: *differs_for,
        });
    }
    let db = db.clone();
    run_blocking(move || {
        for network in &mut networks {
            let tables = db.tables(&network.id).into_iter();
            let counts = tables.filter_map(|table| db.table_stats(&network.id, &table));
            network.counts = counts.fold(TableStats::default(), |sum, table| TableStats {
                entries: sum.entries + table.entries,
                value_bytes: sum.value_bytes + table.value_bytes,
                hidden: sum.hidden + table.hidden,
                tombstones: sum.tombstones + table.tombstones,
                stubs: sum.stubs + table.stubs,
            });
            if network.counts.hidden > 0 && !ended.is_empty() {
                network.counts.hidden = count_hidden(&db, &network.id, &ended);
            }
        }
        networks
    })
    .await
}

/// Counts the hidden entries of a network, except those of the `ended` nodes.
fn count_hidden(db: &Node, network: &NetworkId, ended: &BTreeSet<NodeTag>) -> usize {
    let mut count = 0;
    let tables = db.store().network(network);
    for table in tables.iter().flat_map(|it| it.tables()) {
        table.walk(|record| {
            let may_return = !ended.contains(&record.owner().node.tag());
            count += usize::from(may_return && record.hidden_value().is_some());
        });
    }
    count
}

/// Adds the metrics of each network.
fn networks(families: &mut Families, networks: &[Network]) {
    let mut gauge = |name, help, read: fn(&Network) -> f64| {
        let samples = networks.iter().map(|it| (it.id.as_str(), read(it)));
        families.gauges(name, help, "network", samples);
    };
    gauge("entries", "Visible entries.", |it| it.counts.entries as f64);
    gauge(
        "value_bytes",
        "Bytes of the values of visible entries.",
        |it| it.counts.value_bytes as f64,
    );
    gauge("hidden_entries", "Entries whose owner is down.", |it| {
        it.counts.hidden as f64
    });
    gauge("tombstones", "Tombstones of deleted entries.", |it| {
        it.counts.tombstones as f64
    });
    gauge(
        "records",
        "All records held, including tombstones and stubs.",
        |it| it.records as f64,
    );
    gauge(
        "table_memory_bytes",
        "Memory that the tables use, including tombstones and indexes.",
        |it| it.memory as f64,
    );
    gauge("queue_length", "Events waiting to be sent.", |it| {
        it.queue as f64
    });
    gauge(
        "attached_nodes",
        "Attached nodes that are up, including this one.",
        |it| it.peers as f64,
    );
    gauge("first_sync_done", "1 after the first sync, else 0.", |it| {
        f64::from(u8::from(it.is_synced))
    });
    gauge(
        "divergence_seconds",
        "Time for which a peer has been known to hold different data; 0 if none does.",
        |it| it.differs_for.as_secs_f64(),
    );
}

/// Adds the metrics of table events.
fn events(families: &mut Families, stats: &Stats) {
    let changes = [
        ("local", "create", stats.local_creates),
        ("local", "update", stats.local_updates),
        ("local", "delete", stats.local_deletes),
        ("push", "create", stats.pushed_creates),
        ("push", "update", stats.pushed_updates),
        ("push", "delete", stats.pushed_deletes),
        ("sync", "create", stats.synced_creates),
        ("sync", "update", stats.synced_updates),
        ("sync", "delete", stats.synced_deletes),
    ];
    let labels = changes.map(|(source, kind, _)| [("source", source), ("kind", kind)]);
    families.labelled_counters(
        "changes_total",
        "Writes that changed this node's data, by kind and source: written locally, pushed or synced.",
        labels
            .iter()
            .zip(changes)
            .map(|(labels, it)| (&labels[..], it.2)),
    );
    families.counter(
        "events_received_total",
        "Table events received by push.",
        stats.events_received,
    );
    families.counter(
        "events_redundant_total",
        "Table events received by push that changed nothing.",
        stats.events_stale,
    );
    families.counters(
        "events_sent_total",
        "Table events pushed, counted once per peer. The role is owner for this node's own events, relay for forwarded ones.",
        "role",
        [
            ("owner", stats.events_pushed),
            ("relay", stats.events_relayed),
        ],
    );
    families.counter(
        "cluster_events_redundant_total",
        "Repeated events about nodes and attachments, received within a second of the first.",
        stats.events_repeated,
    );
    families.counter(
        "feeds_opened_total",
        "Streams opened because local writes came faster than the push rate limit allows.",
        stats.feeds_opened,
    );
    families.counter(
        "reaped_total",
        "Tombstones and stubs that were removed, because they expired or all attached nodes held them.",
        stats.reaped,
    );
}

/// Adds the metrics of anti-entropy.
fn syncs(families: &mut Families, stats: &Stats) {
    families.counters(
        "digests_received_total",
        "Digests received, compared with this node's digest.",
        "result",
        [
            ("equal", stats.digests_equal),
            ("different", stats.digests_different),
        ],
    );
    families.counters(
        "syncs_total",
        "Syncs of networks, by result.",
        "result",
        [
            ("completed", stats.syncs_completed),
            ("failed", stats.syncs_failed),
        ],
    );
    families.counters(
        "push_pulls_total",
        "Push-pull exchanges of the cluster state, by result.",
        "result",
        [
            ("completed", stats.push_pulls_completed),
            ("failed", stats.push_pulls_failed),
        ],
    );
    families.counter(
        "sync_records_sent_total",
        "Records sent in syncs.",
        stats.sync_records_sent,
    );
    families.counter(
        "sync_records_received_total",
        "Records received in syncs.",
        stats.sync_records_received,
    );
    families.counter(
        "sync_records_redundant_total",
        "Records received in syncs that changed nothing.",
        stats.sync_records_stale,
    );
}

/// Adds the metrics of network traffic.
fn traffic(families: &mut Families, stats: &Stats) {
    families.counters(
        "sent_bytes_total",
        "Bytes sent, including encryption overhead.",
        "channel",
        [
            ("datagram", stats.datagram_bytes_sent),
            ("stream", stats.frame_bytes_sent),
        ],
    );
    families.counters(
        "received_bytes_total",
        "Bytes received that passed authentication.",
        "channel",
        [
            ("datagram", stats.datagram_bytes_received),
            ("stream", stats.frame_bytes_received),
        ],
    );
    families.counters(
        "sent_packets_total",
        "Datagrams and stream frames sent.",
        "channel",
        [
            ("datagram", stats.datagrams_sent),
            ("stream", stats.frames_sent),
        ],
    );
    families.counters(
        "received_packets_total",
        "Datagrams and stream frames received that passed authentication.",
        "channel",
        [
            ("datagram", stats.datagrams_received),
            ("stream", stats.frames_received),
        ],
    );
}

/// Adds the metrics of errors, drops and delays.
fn failures(families: &mut Families, stats: &Stats) {
    families.counters(
        "dropped_total",
        "Messages and records refused, dropped or not sent, by reason.",
        "reason",
        [
            ("seal", stats.refused_seal),
            ("malformed", stats.refused_malformed),
            ("signature", stats.refused_signature),
            ("unknown_kind", stats.skipped_unknown),
            ("clock_ahead", stats.refused_clock),
            ("not_attached", stats.refused_network),
            ("limit", stats.refused_limit),
            ("entries", stats.refused_entries),
            ("tables", stats.refused_tables),
            ("memory", stats.refused_memory),
            ("streams", stats.refused_streams),
            ("connections", stats.refused_connections),
            ("inbox_full", stats.dropped_inbox),
            ("push_queue_full", stats.dropped_push),
            ("socket", stats.datagrams_unsent),
        ],
    );
    families.counter(
        "members_failed_total",
        "Member failures seen by this node.",
        stats.members_failed,
    );
    families.counter(
        "late_probes_total",
        "Probes that this node started late because the process was not running.",
        stats.timers_late,
    );
    families.counter(
        "failure_detector_errors_total",
        "Internal errors of the failure detector; not failures of members.",
        stats.swim_errors,
    );
}
