//! Protocol settings, their presets and their validation.

use std::num::{NonZeroU32, NonZeroUsize};
use std::sync::Arc;
use std::time::Duration;

/// Smallest limit on the size of datagrams, in bytes.
pub(crate) const DATAGRAM_BYTES_MIN: usize = 576;

/// Protocol settings. Start from a preset, change fields, then call [`Config::check`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Name of the cluster, 1 to 255 bytes. The name is authenticated with every datagram and stream, so nodes reject
    /// traffic of clusters with another name. Default `default`.
    pub cluster: String,
    /// Interval between probes of random members. Each probe checks one member. Larger values detect failures later;
    /// smaller values cost packets and suspect nodes that are only slow. Must be larger than `probe_timeout`. Default
    /// 600 ms.
    pub probe_period: Duration,
    /// Time a probed member has to answer before other members probe it indirectly. Larger values detect failures
    /// later; smaller values probe slow members indirectly. This timeout, `probe_period`, `suspicion` and
    /// `join_network_timeout` are lengthened automatically for members with a long round trip. Default 250 ms.
    pub probe_timeout: Duration,
    /// Number of members that probe indirectly when a direct probe times out. Each round of membership gossip reaches
    /// the same number of members. Larger values cost packets; smaller values suspect more members after packet loss.
    /// Default 3.
    pub probe_helpers: NonZeroUsize,
    /// Time a suspected member has to refute the suspicion before it is declared failed. Multiplied by log10 of the
    /// number of members in clusters of more than ten. Larger values tolerate longer pauses; smaller values detect
    /// failures sooner. Default 1,800 ms.
    pub suspicion: Duration,
    /// Interval between rounds of membership gossip while there are updates to send. Larger values spread updates more
    /// slowly; smaller values cost packets. Default 100 ms.
    pub member_gossip_period: Duration,
    /// Longest interval between reconnection attempts to failed members. The interval starts at 300 ms and grows with
    /// the time since the last failure. Larger values find returning members later; smaller values cost packets.
    /// Default 5 s.
    pub reconnect_period: Duration,
    /// Interval between attempts to join a bootstrap address that is not a live member. Grows up to tenfold while other
    /// members are alive. Larger values merge separated clusters later; smaller values open more streams. Default 1 s.
    pub rejoin_period: Duration,
    /// Largest datagram in bytes, header and seal included, between 576 and 65,000. Values above the path MTU cause IP
    /// fragmentation; smaller values spend more bytes on headers. Default 1,400.
    pub datagram_bytes_max: usize,
    /// Minimum interval between two pushes. The first write after a pause is pushed at once; writes within this
    /// interval are sent together. Larger values delay writes; smaller values send more datagrams. Default 1 ms.
    pub push_window: Duration,
    /// Number of attached peers up to which the writer pushes every event to each of them. With more peers, writes are
    /// relayed along two broadcast trees, in which a node has at most about half this number of children. Larger values
    /// cost the writer bandwidth; smaller values send each write to each peer twice, over more hops. Default 64.
    pub push_direct_max: usize,
    /// Number of random peers that one round of a relayed push reaches. Above `push_direct_max` peers, such rounds
    /// spread the records of nodes and attachments. Larger values send more copies; smaller values need more
    /// rounds. Default 4.
    pub push_fanout: NonZeroUsize,
    /// Minimum number of rounds in which a node sends a relayed event. For N nodes, rounds are added until
    /// `push_fanout` times the number of rounds reaches ln N + 5. With the defaults, this adds rounds above 1,096
    /// nodes. Larger values send more copies; smaller values leave more nodes to anti-entropy. Default 3.
    pub push_rounds: NonZeroU32,
    /// Interval between two rounds of a relayed push. Larger values delay events; smaller values send bursts. Default
    /// 3 ms.
    pub push_round_gap: Duration,
    /// Average number of bytes per second that a node pushes to each peer. Excess writes wait, and are sent over
    /// streams once `feed_from` of them wait. Larger values overflow the socket buffers of slow peers, so that
    /// anti-entropy has to repair the loss; smaller values delay bursts. Default 32 MiB.
    pub push_bytes_per_second: NonZeroUsize,
    /// Bytes that a node may push to each peer in one burst. At least `datagram_bytes_max`. Larger values can overflow
    /// the socket buffers of peers; smaller values delay bursts. Default 64 KiB.
    pub push_burst_bytes: usize,
    /// Number of queued local writes of one network above which the writes are sent over streams, because streams apply
    /// back-pressure and pushes do not. Larger values delay writes that push cannot keep up with; smaller values open
    /// streams for short bursts. Default 1,024.
    pub feed_from: usize,
    /// Capacity of the push queue of each network and of the cluster, in events. Events beyond it are left to
    /// anti-entropy. Larger values cost memory; smaller values delay large bursts. Default 65,536.
    pub push_queue_max: usize,
    /// Time after the last pushed or received change at which a digest is sent to one random peer. Larger values repair
    /// lost events later; smaller values send digests before changes have arrived everywhere, which causes needless
    /// syncs. Default 10 ms.
    pub digest_delay: Duration,
    /// Interval at which the digests of the cluster and of every attached network are sent to random peers. Larger
    /// values repair rare losses later; smaller values cost idle traffic. Default 3 s.
    pub digest_period: Duration,
    /// Longest time that joining a network waits for the entries of all peers. Missing entries still arrive after the
    /// timeout. Larger values block the caller longer; smaller values return before all entries are readable. Default 5
    /// s.
    pub join_network_timeout: Duration,
    /// Idle timeout of streams between nodes. Larger values keep broken streams open; smaller values abort syncs with
    /// slow peers. Default 5 s.
    pub stream_timeout: Duration,
    /// Maximum number of open streams, counted separately for incoming and outgoing ones. Larger values cost memory and
    /// sockets; smaller values refuse syncs, which peers retry later. Default 64.
    pub streams_max: usize,
    /// Retention of tombstones and other dead records. Must exceed the longest partition after which a delete still has
    /// to win. Larger values cost memory; with smaller values, deleted entries can return after a partition. Default
    /// 30 min.
    pub reap_interval: Duration,
    /// Retention of failed and left nodes and of the entries hidden with them. At least `reap_interval`. Larger values
    /// cost memory; with smaller values, a node that returns has to send its entries again. Default 24 h.
    pub node_reap_interval: Duration,
    /// Retention of tombstones in stored tables. Only the time for which the node runs counts. Must exceed the longest
    /// absence of a node after which a delete still has to win. Larger values cost memory and disk; with smaller
    /// values, a node that was absent for longer has entries to set aside. At least `reap_interval`. Default 30
    /// days.
    pub stored_reap_interval: Duration,
    /// Number of tombstones in a network at which early removal starts: tombstones are then removed as soon as every
    /// attached node holds them. For lasting entries it starts at a sixteenth of this. Larger values cost memory; smaller
    /// values cost datagrams after few deletes. Default 4,096.
    pub confirm_from: usize,
    /// Interval at which the size of every network and the health score are logged. Default 5 min.
    pub stats_period: Duration,
    /// Maximum size of a value in bytes, at most 1 MiB. Values that do not fit a datagram are fetched by sync, which is
    /// slower than a push. Default 64 KiB.
    pub value_bytes_max: usize,
    /// Maximum number of entries in one network, tombstones included. Bounds memory. Default 16 Mi (16,777,216).
    pub entries_max: usize,
    /// Memory that the tables of all networks may use, in bytes, indexes and allocation overhead included. Writes that
    /// exceed it are refused; records of other nodes may use an eighth more. Should be equal on all nodes. Default no
    /// limit; the agent and `Builder` set a share of the machine's memory.
    pub memory_max: usize,
    /// Maximum number of tables with entries in one network. Emptied tables may be 15 times as many. Bounds memory.
    /// Default 1,024.
    pub tables_max: usize,
    /// Maximum number of networks known in the cluster. Bounds memory. Default 16 Ki (16,384).
    pub networks_max: usize,
    /// Maximum number of known nodes, failed and left ones included. Bounds memory. Default 16 Ki (16,384).
    pub nodes_max: usize,
    /// The storage of lasting entries that the node announces. A node that starts corrects this by whether it has a
    /// disk. Default [`Storage::Memory`].
    pub storage: Storage,
    /// True for the node of a program, whose ordinary owned entries end with its run. Default false.
    pub is_program: bool,
    /// True if the node founds its cluster when no seed has answered. Default false.
    pub may_found_alone: bool,
    /// Rules that are switched off. Only the simulator sets this, to show what breaks without each rule. Default none.
    #[cfg(feature = "simulation")]
    pub disabled_rules: Vec<Rule>,
}

/// A node's storage of lasting entries, and its offer to take those of networks that lack a copy.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Storage {
    /// Only in memory, so the node is no copy.
    #[default]
    Memory = 0,
    /// On a disk.
    Disk = 1,
    /// Like [`Storage::Offered`], but the host is expected to end, so others are preferred.
    Ephemeral = 2,
    /// On a disk, and the program attaches the node to networks that lack a copy.
    Offered = 3,
    /// Only in memory, but the program attaches the node to networks for which too few nodes have a disk.
    Volatile = 4,
}

impl Storage {
    pub(crate) fn is_offered(self) -> bool {
        !matches!(self, Self::Memory | Self::Disk)
    }

    pub(crate) fn has_disk(self) -> bool {
        !matches!(self, Self::Memory | Self::Volatile)
    }

    /// Returns the storage of a node that turns out to have a disk, or none.
    pub(crate) fn with_disk(self, has_disk: bool) -> Self {
        match (has_disk, self.is_offered()) {
            _ if has_disk == self.has_disk() => self,
            (true, true) => Self::Ephemeral,
            (true, false) => Self::Disk,
            (false, true) => Self::Volatile,
            (false, false) => Self::Memory,
        }
    }
}

/// A rule of the protocol. Simulations can disable it, to show what it prevents.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Rule {
    /// Versions are totally ordered, so if two writes have equal times, every node selects the same winner.
    TotalOrder,
    /// The wall clock sets an upper limit for the Lamport times of records.
    ClockCap,
    /// The wall clock sets a lower limit for the Lamport time of a write.
    ClockFloor,
    /// A node that restarts with state starts its Lamport clocks at the upper bounds (ceilings) that it has stored.
    StoredCeilings,
    /// A leave wins over the join of the same attachment, regardless of the order in which the two records arrive.
    LeaveOrder,
    /// Entries of a failed node are hidden, not dropped.
    Hiding,
    /// A new node that answers at the address of a known node proves that the known node has stopped.
    ReusedAddress,
    /// A dead record, such as a tombstone, is sent together with its remaining retention time.
    Residual,
    /// If a timer of the failure detector fires late, the node sets the timer again instead of handling it.
    LateTimers,
    /// Entries of an ended attachment remain as stubs (records without a value) until they expire.
    Stubs,
    /// A node writes a tombstone for a received live entry if the entry names this node as its owner, but this node
    /// does not hold the entry.
    Veto,
    /// A refutation keeps the time of the record that it refutes.
    RefuteAtOwnTime,
    /// A node rewrites its live entry when the entry loses to a forged record: one that names this node as the writer,
    /// although this node did not write it.
    Restore,
    /// A node refutes records about itself that are newer than its own.
    SelfRefutation,
    /// A dead record in the last sixth of its retention is neither sent nor accepted.
    LastSixth,
    /// A dead record in the last sixth of its retention is renewed when an older live record of the same subject
    /// arrives.
    Renewal,
    /// A node that restarts with state keeps its stamps and adopts its own entries from peers for a while.
    AdoptOwnEntries,
    /// A node that restarts with state restores its own records from disk.
    RecordsOnDisk,
    /// A node that restarts with state also restores the records of other nodes in stored tables.
    StoredTables,
    /// Tombstones of stored tables are kept for `stored_reap_interval`.
    StoredTombstones,
    /// An entry of a lasting table is set aside if it returns after its tombstone has expired.
    SetAside,
    /// Retention times in stored tables pass only while the node runs.
    RunningTime,
    /// A suspicion that lasts too long is gossiped again.
    RepeatedSuspicion,
    /// Tombstones are not removed early while an attached node has failed.
    AwaitFailed,
    /// Joining a network waits for the entries of all live attached peers, not only for one sync.
    FirstRead,
    /// Tombstones that every attached node holds are kept a little longer, for messages that are on their way.
    KeepReleased,
    /// Entries of a failed node stay visible while its host answers probes.
    SilentNodes,
    /// Creating an entry with consent asks all live attached nodes.
    Consent,
    /// Hidden entries count when a node decides whether to accept a new entry.
    CountHidden,
    /// A node that has just started decides about new entries only after it has received the entries of its peers.
    Ready,
}

/// Invalid field of a [`Config`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{field} is {value}, it must be {rule}")]
pub struct ConfigError {
    /// Name of the field.
    pub field: &'static str,
    /// Value of the field.
    pub value: String,
    /// Requirement that the value violates.
    pub rule: &'static str,
}

/// A valid [`Config`], returned by [`Config::check`].
#[derive(Clone, Debug)]
pub struct CheckedConfig(Arc<Config>);

impl std::ops::Deref for CheckedConfig {
    type Target = Config;

    fn deref(&self) -> &Config {
        &self.0
    }
}

impl CheckedConfig {
    /// Returns the maximum number of tables in one network, including those that hold only dead records.
    pub(crate) fn all_tables_max(&self) -> usize {
        self.tables_max.saturating_mul(16)
    }

    /// Returns true if a rule is enabled. Only simulations disable rules.
    #[cfg(feature = "simulation")]
    #[must_use]
    pub(crate) fn is_enabled(&self, rule: Rule) -> bool {
        !self.0.disabled_rules.contains(&rule)
    }

    /// Returns true, because only simulations disable rules.
    #[cfg(not(feature = "simulation"))]
    #[must_use]
    pub(crate) fn is_enabled(&self, _: Rule) -> bool {
        true
    }
}

impl Default for Config {
    fn default() -> Self {
        Self::lan()
    }
}

/// Converts a literal above zero.
const fn nonzero(value: usize) -> NonZeroUsize {
    NonZeroUsize::new(value).expect("a literal above zero")
}

impl Config {
    /// Returns the default preset, for one data centre. A crashed node is detected within 4 s.
    #[must_use]
    pub fn lan() -> Self {
        Self {
            cluster: "default".into(),
            probe_period: Duration::from_millis(600),
            probe_timeout: Duration::from_millis(250),
            probe_helpers: nonzero(3),
            suspicion: Duration::from_millis(1_800),
            member_gossip_period: Duration::from_millis(100),
            reconnect_period: Duration::from_secs(5),
            rejoin_period: Duration::from_secs(1),
            datagram_bytes_max: 1_400,
            push_window: Duration::from_millis(1),
            push_direct_max: 64,
            push_fanout: nonzero(4),
            push_rounds: NonZeroU32::new(3).expect("a literal above zero"),
            push_round_gap: Duration::from_millis(3),
            push_bytes_per_second: nonzero(32 << 20),
            push_burst_bytes: 64 << 10,
            feed_from: 1_024,
            push_queue_max: 65_536,
            digest_delay: Duration::from_millis(10),
            digest_period: Duration::from_secs(3),
            join_network_timeout: Duration::from_secs(5),
            stream_timeout: Duration::from_secs(5),
            streams_max: 64,
            reap_interval: Duration::from_secs(30 * 60),
            node_reap_interval: Duration::from_secs(24 * 3_600),
            stored_reap_interval: Duration::from_secs(30 * 24 * 3_600),
            confirm_from: 4_096,
            stats_period: Duration::from_secs(5 * 60),
            value_bytes_max: 64 * 1_024,
            entries_max: 16 << 20,
            memory_max: usize::MAX,
            tables_max: 1_024,
            networks_max: 16 << 10,
            nodes_max: 16 << 10,
            storage: Storage::Memory,
            is_program: false,
            may_found_alone: false,
            #[cfg(feature = "simulation")]
            disabled_rules: Vec::new(),
        }
    }

    /// Returns a preset that detects a crashed node within 2 s and sends twice as many probes.
    #[must_use]
    pub fn fast() -> Self {
        Self {
            probe_period: Duration::from_millis(300),
            probe_timeout: Duration::from_millis(120),
            suspicion: Duration::from_millis(750),
            member_gossip_period: Duration::from_millis(50),
            ..Self::lan()
        }
    }

    /// Returns a preset for links that stall for seconds. A long round trip alone needs no preset.
    #[must_use]
    pub fn wan() -> Self {
        Self {
            probe_period: Duration::from_secs(3),
            probe_timeout: Duration::from_millis(1_500),
            suspicion: Duration::from_secs(9),
            member_gossip_period: Duration::from_millis(300),
            digest_delay: Duration::from_millis(200),
            digest_period: Duration::from_secs(10),
            stream_timeout: Duration::from_secs(20),
            ..Self::lan()
        }
    }

    /// Checks the limits and relations documented on the fields.
    pub fn check(self) -> Result<CheckedConfig, ConfigError> {
        let invalid = |field, value: String, rule| Err(ConfigError { field, value, rule });
        if self.probe_timeout >= self.probe_period {
            let value = format!("{:?}", self.probe_timeout);
            return invalid("probe_timeout", value, "shorter than probe_period");
        }
        if self.cluster.is_empty() || self.cluster.len() > crate::id::NAME_BYTES_MAX {
            let value = format!("{} bytes long", self.cluster.len());
            return invalid("cluster", value, "1 to 255 bytes long");
        }
        if !(DATAGRAM_BYTES_MIN..=65_000).contains(&self.datagram_bytes_max) {
            let value = self.datagram_bytes_max.to_string();
            return invalid("datagram_bytes_max", value, "between 576 and 65000");
        }
        if self.push_burst_bytes < self.datagram_bytes_max {
            let value = self.push_burst_bytes.to_string();
            return invalid("push_burst_bytes", value, "at least datagram_bytes_max");
        }
        if self.value_bytes_max > 1 << 20 {
            let value = self.value_bytes_max.to_string();
            return invalid("value_bytes_max", value, "at most 1048576");
        }
        if self.memory_max / 8 < self.value_bytes_max {
            let value = self.memory_max.to_string();
            return invalid("memory_max", value, "at least 8 times value_bytes_max");
        }
        if self.node_reap_interval < self.reap_interval {
            let value = format!("{:?}", self.node_reap_interval);
            return invalid("node_reap_interval", value, "no shorter than reap_interval");
        }
        if self.stored_reap_interval < self.reap_interval {
            let value = format!("{:?}", self.stored_reap_interval);
            return invalid(
                "stored_reap_interval",
                value,
                "no shorter than reap_interval",
            );
        }
        for (field, period) in [
            ("probe_timeout", self.probe_timeout),
            ("suspicion", self.suspicion),
            ("member_gossip_period", self.member_gossip_period),
            ("reconnect_period", self.reconnect_period),
            ("rejoin_period", self.rejoin_period),
            ("digest_period", self.digest_period),
            ("stream_timeout", self.stream_timeout),
            ("reap_interval", self.reap_interval),
            ("stats_period", self.stats_period),
        ] {
            if period < Duration::from_millis(1) {
                return invalid(field, format!("{period:?}"), "at least 1ms");
            }
        }
        Ok(CheckedConfig(Arc::new(self)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn presets_are_valid() {
        for preset in [Config::lan(), Config::fast(), Config::wan()] {
            assert!(preset.check().is_ok());
        }
    }

    #[test]
    fn error_names_field_value_and_requirement() {
        let config = Config {
            probe_timeout: Duration::from_secs(2),
            ..Config::lan()
        };
        assert_eq!(
            config.check().unwrap_err().to_string(),
            "probe_timeout is 2s, it must be shorter than probe_period"
        );
    }
}
