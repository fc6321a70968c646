//! Descriptions of the node's metrics.

use metrics::{Unit, describe_counter, describe_gauge, describe_histogram};

/// Registers the descriptions of the node's metrics with the installed recorder.
pub fn describe() {
    crate::eventual::copies::describe();
    crate::eventual::repair::describe();
    super::strong::describe();
    super::watch::describe();
    super::cache_aside::describe();
    describe_gauge!("isochrone_build_info", "Always 1, with the labels `version` and `commit`");
    describe_counter!(
        "isochrone_redis_messages_unordered_total",
        "Published messages that were delivered although earlier writes had not arrived in time"
    );
    describe_counter!(
        "isochrone_redis_messages_dropped_total",
        "Published messages that were not sent to a peer: it was unreachable or too slow"
    );
    describe_counter!("isochrone_locks_total", "Lock requests, by operation (`op`) and by whether they were granted (`how`)");
    describe_counter!("isochrone_locks_expired_total", "Lock sessions that this daemon ended because they were not renewed");
    describe_histogram!("isochrone_locks_wait_seconds", "Time until a request for a lock was granted or refused");
    describe_counter!("isochrone_transactions_total", "Transactions, by outcome (`how`)");
    describe_histogram!("isochrone_transactions_seconds", "Duration of transactions");
    describe_counter!("isochrone_transactions_met_total", "Reads and writes that found a transaction's intent on their key");
    describe_counter!("isochrone_transactions_retired_total", "Records of finished transactions that were deleted");
    describe_counter!("isochrone_node_quorum_timeouts_total", "Reads, writes and listings that reached no quorum in time");
    describe_counter!("isochrone_node_read_repairs_total", "Replicas that a quorum read found to be behind");
    describe_counter!(
        "isochrone_node_session_not_caught_up_total",
        "Reads for which this daemon did not catch up with the session in time"
    );
    describe_counter!("isochrone_node_session_tokens_refused_total", "Rejected session tokens, by reason");
    describe_histogram!("isochrone_node_session_wait_seconds", "Time that reads waited for the writes of their session");
    describe_gauge!("isochrone_backup_last_success_timestamp_seconds", Unit::Seconds, "Time of the cluster's last backup; 0 for none");
    describe_gauge!("isochrone_backup_stale_after_seconds", Unit::Seconds, "Age from which the last backup is stale; 0 for never");
    describe_counter!("isochrone_node_refused_total", "Writes rejected before they had any effect, by reason");
    describe_counter!("isochrone_node_feed_sent_entries_total", "Records sent to replicas");
    describe_counter!("isochrone_node_feed_compression_saved_bytes_total", Unit::Bytes, "Bytes that compression kept from being sent");
    describe_counter!("isochrone_node_feed_announced_values_total", "Values of which a replica got only the key and the version (rule C8)");
    describe_counter!("isochrone_node_feed_fetched_values_total", "Announced values that were fetched to replace an older one (rule C8)");
    describe_counter!(
        "isochrone_node_feed_refused_total",
        "Replication batches from peers that were rejected, by reason; the peer keeps them"
    );
    describe_counter!(
        "isochrone_node_feed_gaps_total",
        "Keys whose state was fetched because a replicated write depended on a missing one (rule E2)"
    );
    describe_counter!("isochrone_node_clock_alarms_total", "Records whose timestamp was ahead by more than the alarm threshold (rule E4)");
    describe_counter!(
        "isochrone_node_forgotten_total",
        "Tombstones, expired values and delivered copies that were garbage-collected (rules E7, E8)"
    );
    describe_counter!("isochrone_node_fill_bytes_total", Unit::Bytes, "Bytes fetched to become a replica");
    describe_gauge!(
        "isochrone_node_peer_clock_ahead_seconds",
        Unit::Seconds,
        "How far the last batch's timestamp was ahead of the local clock"
    );
    describe_gauge!("isochrone_node_cluster_format", "The cluster format that this daemon writes; `isochrone upgrade finish` raises it");
    describe_gauge!("isochrone_node_log_backlog_operations", "Operations that some replica has not acknowledged");
    describe_gauge!("isochrone_node_peer_backlog_operations", "Operations that this peer has not acknowledged");
    describe_gauge!("isochrone_node_read_age_seconds", Unit::Seconds, "Upper bound of the staleness of a local read");
    describe_gauge!("isochrone_node_stable_lag_seconds", Unit::Seconds, "How far causal stability is behind the clock (rule E7)");
    describe_gauge!("isochrone_node_slots_waiting_to_move", "Slots that a move has yet to copy; reported by the council's leader");
}
