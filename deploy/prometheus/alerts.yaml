# Alerts for daemons that Prometheus scrapes as the job "isochrone". See docs/monitoring.md.
groups:
  - name: isochrone
    rules:
      - alert: IsochroneDown
        expr: up{job="isochrone"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape this daemon.
          description: Read its log, and start it again.

      # These two cover whatever `isochrone status` reports. The other rules name the common causes.
      - alert: IsochroneProblem
        expr: isochrone_health_level == 2
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: This daemon reports a problem that makes requests fail.
          description: Run isochrone status, which says what is wrong and what to do.

      - alert: IsochroneNeedsAttention
        expr: isochrone_health_level > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: This daemon has reported a warning or a problem for half an hour.
          description: Run isochrone status, which says what is wrong and what to do.

      - alert: IsochroneCutOff
        expr: 2 * (isochrone_gossip_members{liveness="alive"} + 1) <= ignoring (liveness) isochrone_council_members
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: This daemon is partitioned from the majority of the members, so requests for strong keys and locks may fail.
          description: Check the other daemons and the peer port (UDP).

      - alert: IsochroneMemberAway
        expr: isochrone_council_away_seconds_max > 600
        labels: {severity: warning}
        annotations:
          summary: A member has been unreachable for ten minutes.
          description: Find it with isochrone members. Bring it back or replace it.

      - alert: IsochroneNoLeader
        expr: isochrone_council_has_leader == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The council (the Raft group) has no leader, so membership and the cluster file cannot change.
          description: Bring back a majority of the voters.

      - alert: IsochroneRequestsFailing
        expr: |
          sum without (route, method, status) (rate(isochrone_http_requests_total{status=~"5..", route!~"admin_.*|metrics|livez|readyz|page"}[5m]))
          / sum without (route, method, status) (rate(isochrone_http_requests_total{route!~"admin_.*|metrics|livez|readyz|page"}[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: More than 5 % of API requests end with a 5xx status.
          description: Run isochrone status, and read the problem type in the responses.

      - alert: IsochroneReplicationBehind
        expr: isochrone_node_read_age_seconds > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Local reads may be more than a minute old.
          description: Look for a member with a backlog in isochrone members.

      - alert: IsochroneMoveStuck
        expr: |
          (isochrone_strong_slots_moving > 0 and changes(isochrone_strong_slots_moving[15m]) == 0)
          or (isochrone_node_slots_waiting_to_move > 0 and changes(isochrone_node_slots_waiting_to_move[15m]) == 0 and isochrone_council_is_leader == 1)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Slots are waiting to move, and none has moved recently.
          description: Run isochrone placement, and bring back or remove the members that are unreachable.

      - alert: IsochroneClockSkew
        expr: min without (peer) (abs(isochrone_gossip_clock_offset_seconds)) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: This clock differs from that of every peer by more than 100 ms.
          description: Fix time synchronisation. Writes are rejected at 500 ms of skew.

      - alert: IsochroneNamespaceNearlyFull
        expr: isochrone_namespace_fullness_ratio > 0.8 and isochrone_namespace_rejects_when_full == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The budget of namespace {{ $labels.ns }} is nearly used up, and writes will soon be rejected.
          description: >-
            isochrone_namespace_bytes shows which namespace takes it. Delete keys, or raise store.disk_bytes.
            In a cache, give keys a TTL, or raise store.evictable_bytes and store.memory_bytes.

      - alert: IsochroneStoreFull
        expr: |
          increase(isochrone_store_refused_full_total[5m]) > 0
          or sum without (reason) (increase(isochrone_node_refused_total{reason=~"log|strong_store"}[5m])) > 0
          or isochrone_strong_store_full == 1
        labels: {severity: critical}
        annotations:
          summary: The store is full, and writes are rejected.
          description: Delete keys, or raise the limit that the 507 responses name.

      - alert: IsochroneDiskSpaceLow
        expr: isochrone_volume_free_bytes / isochrone_volume_bytes < 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Less than 10 % of the volume of {{ $labels.setting }} is free.
          description: Free space or enlarge the volume. A full one rejects new durable data, and shrinks the caches.

      - alert: IsochroneDiskTooSlow
        expr: isochrone_store_flush_lag_seconds > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The disk cannot keep up with the cache's writes, so a crash would lose more than the last two seconds.
          description: Use a faster disk, or set disk = false in namespaces whose values need not survive a restart.

      - alert: IsochroneMemoryLow
        expr: isochrone_memory_used_bytes / isochrone_memory_limit_bytes > 0.78
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Memory is short although cached values have made way, so clients are slowed down.
          description: Raise the memory limit, or reduce the number of keys and connections.

      - alert: IsochroneBackupStale
        expr: time() - isochrone_backup_last_success_timestamp_seconds > (isochrone_backup_stale_after_seconds > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last backup is older than its --stale-after.
          description: Check the job that runs isochrone backup, for example with journalctl -u isochrone-backup.

      - alert: IsochroneBackupMissing
        expr: isochrone_backup_last_success_timestamp_seconds == 0
        for: 2d
        labels: {severity: warning}
        annotations:
          summary: This cluster has never been backed up.
          description: Enable isochrone-backup.timer on one machine. If the cluster needs no backups, remove this rule.

      - alert: IsochroneDiskFailing
        expr: increase(isochrone_store_corrupt_total[1h]) > 0 or isochrone_strong_store_failed == 1
        labels: {severity: critical}
        annotations:
          summary: The disk has failed or returned corrupt records.
          description: Replace this member.

      - alert: IsochroneCertificateExpiring
        expr: isochrone_gossip_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        for: 10m # A daemon that has just joined has a one-day certificate until its first renewal.
        labels: {severity: warning}
        annotations:
          summary: The peer certificate expires within 14 days.
          description: Renew it with isochrone certs node.

      - alert: IsochroneCertificateRenewalFailing
        expr: isochrone_certificate_renewal_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Peer certificates are not being renewed. The cluster stops when they expire.
          description: Run isochrone doctor. Usually no reachable member has seal.key.

      - alert: IsochroneOriginFailing
        expr: sum without (kind) (rate(isochrone_upstream_failures_total[5m])) / rate(isochrone_upstream_tries_total[5m]) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: More than 10 % of the upstream attempts for an origin fail.
          description: Look at its upstreams on the status page.

      - alert: IsochroneSiteFailing
        expr: rate(isochrone_proxy_errors_total[5m]) / sum without (cache) (rate(isochrone_proxy_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: More than 5 % of the requests for the site {{ $labels.origin }} end with a 5xx status.
          description: Read the access log, whose `detail` says whether the origin or the daemon responded.

      - alert: IsochroneProxyCacheTooSmall
        expr: |
          rate(isochrone_proxy_cache_early_evictions_total[15m])
            / sum without (origin, cache) (rate(isochrone_proxy_requests_total[15m])) > 0.2
          unless ignoring (tier) isochrone_proxy_cache_bytes_max{tier="disk"}
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: For every fifth request, the proxy evicts a response that it stored less than a minute ago.
          description: Raise proxy.memory_bytes, or set proxy.disk_dir.

      - alert: IsochroneProxyDiskFailing
        expr: isochrone_proxy_cache_disk_suspended == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The proxy cannot write to proxy.disk_dir, and caches in memory only.
          description: The daemon's log has the error.

      - alert: IsochroneHttpsCertificateExpiring
        expr: isochrone_http_certificate_expiry_timestamp_seconds - time() < 7 * 86400 or isochrone_proxy_tls_not_after_seconds - time() < 14 * 86400
        for: 10m # A daemon that has just joined has a two-day certificate until its first renewal.
        labels: {severity: warning}
        annotations:
          summary: An HTTPS certificate expires soon.
          description: Replace its files. The daemon reloads them without a restart.

      - alert: IsochroneAcmeOrderFailing
        expr: isochrone_acme_certificate_failing{on_demand="false"} == 1
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: The certificate for {{ $labels.name }} cannot be ordered or renewed.
          description: Run isochrone acme status, which prints the reason.

      - alert: IsochroneAcmeCertificateExpiring
        # Three quarters of the time for its renewal have passed, whatever its lifetime.
        expr: |
          isochrone_acme_certificate_expiry_timestamp_seconds{on_demand="false"} - time()
            < (isochrone_acme_certificate_expiry_timestamp_seconds - isochrone_acme_certificate_renewal_timestamp_seconds) / 4
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The certificate for {{ $labels.name }} is about to expire.
          description: Run isochrone acme status, which prints why it was not renewed.

      - alert: IsochroneAuditEventsDropped
        expr: increase(isochrone_audit_events_dropped_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: The audit log has lost events.
          description: The daemon has been without a quorum for too long. Run isochrone doctor.

      - alert: IsochroneProxyIsolated
        expr: isochrone_proxy_isolated == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: This proxy is partitioned from the majority of the proxies, and may miss purges.
          description: Check the other daemons and the peer port (UDP).
