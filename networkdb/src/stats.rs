//! Counters of one node.

/// Counters since the node started. They never decrease.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
#[non_exhaustive]
pub struct Stats {
    /// Datagrams sent.
    pub datagrams_sent: u64,
    /// Bytes of the datagrams sent, including the *seal* of each datagram (its header and authentication tag).
    pub datagram_bytes_sent: u64,
    /// Datagrams received with a valid seal.
    pub datagrams_received: u64,
    /// Bytes of the datagrams received with a valid seal.
    pub datagram_bytes_received: u64,
    /// Datagrams that the socket failed to send.
    pub datagrams_unsent: u64,
    /// Stream frames sent.
    pub frames_sent: u64,
    /// Bytes of the stream frames sent.
    pub frame_bytes_sent: u64,
    /// Stream frames received.
    pub frames_received: u64,
    /// Bytes of the stream frames received.
    pub frame_bytes_received: u64,
    /// Datagrams and streams refused because their seal, key, cluster name or protocol version did not match, or
    /// because the sender did not prove that they were fresh and not replayed.
    pub refused_seal: u64,
    /// Records of nodes and attachments refused because their node has not signed them, or because too many signatures were
    /// checked within a second.
    pub refused_signature: u64,
    /// Messages dropped because they could not be decoded.
    pub refused_malformed: u64,
    /// Messages of an unknown type.
    pub skipped_unknown: u64,
    /// Events refused because their Lamport time was too far ahead.
    pub refused_clock: u64,
    /// Table events refused because this node is not attached to their network.
    pub refused_network: u64,
    /// Records refused because they were too large, or because the limit for networks or nodes was reached.
    pub refused_limit: u64,
    /// Writes and records refused because their network had reached its limit for entries.
    pub refused_entries: u64,
    /// Writes and records refused because their network had reached its limit for tables.
    pub refused_tables: u64,
    /// Writes and records refused because the tables had reached their memory limit.
    pub refused_memory: u64,
    /// Payloads of incoming datagrams dropped because the input queue of the engine was full.
    pub dropped_inbox: u64,
    /// Events left to anti-entropy because the push queue was full.
    pub dropped_push: u64,
    /// Streams that were refused, or closed to make room, because too many streams were open in total or from one
    /// address.
    pub refused_streams: u64,
    /// Incoming connections closed because they did not prove the gossip key in time, or because there were too many of
    /// them.
    pub refused_connections: u64,
    /// Table events received by push.
    pub events_received: u64,
    /// Table events received by push that changed nothing.
    pub events_stale: u64,
    /// Local creates that changed a table.
    pub local_creates: u64,
    /// Local updates that changed a table.
    pub local_updates: u64,
    /// Local deletes that changed a table.
    pub local_deletes: u64,
    /// Creates received by push that changed a table.
    pub pushed_creates: u64,
    /// Updates received by push that changed a table.
    pub pushed_updates: u64,
    /// Deletes received by push that changed a table.
    pub pushed_deletes: u64,
    /// Creates received in syncs that changed a table.
    pub synced_creates: u64,
    /// Updates received in syncs that changed a table.
    pub synced_updates: u64,
    /// Deletes received in syncs that changed a table.
    pub synced_deletes: u64,
    /// Events about nodes and attachments that arrived again within a second.
    pub events_repeated: u64,
    /// Table events that this node pushed as their owner, counted once per peer.
    pub events_pushed: u64,
    /// Table events relayed, counted once per peer.
    pub events_relayed: u64,
    /// Feeds (streams of writes to a peer) that were opened because the push queue fell behind local writes.
    pub feeds_opened: u64,
    /// Records received in syncs.
    pub sync_records_received: u64,
    /// Records received in syncs that changed nothing.
    pub sync_records_stale: u64,
    /// Records sent in syncs.
    pub sync_records_sent: u64,
    /// Completed syncs.
    pub syncs_completed: u64,
    /// Failed syncs.
    pub syncs_failed: u64,
    /// Completed push-pulls of the cluster state.
    pub push_pulls_completed: u64,
    /// Failed push-pulls of the cluster state.
    pub push_pulls_failed: u64,
    /// Digests received that matched the local one.
    pub digests_equal: u64,
    /// Digests received that differed from the local one.
    pub digests_different: u64,
    /// Dead records removed because their retention ended or because every attached node held them.
    pub reaped: u64,
    /// Tombstones released because every attached node holds them. They are removed shortly afterwards.
    pub tombstones_released: u64,
    /// Members that failed.
    pub members_failed: u64,
    /// Probes that started late because this node was not running.
    pub timers_late: u64,
    /// Errors of the failure detector, member failures excluded.
    pub swim_errors: u64,
}
