# Each alert fires for a failing daemon and not for a healthy one: promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - {series: 'isochrone_backup_last_success_timestamp_seconds{instance="healthy"}', values: 1+60x2900}
      - {series: 'isochrone_backup_stale_after_seconds{instance="healthy"}', values: 600+0x2900}
      - {series: 'isochrone_backup_last_success_timestamp_seconds{instance="failing"}', values: 1+0x2900}
      - {series: 'isochrone_backup_stale_after_seconds{instance="failing"}', values: 600+0x2900}
      - {series: 'isochrone_backup_last_success_timestamp_seconds{instance="never"}', values: 0+0x2900}
      - {series: 'isochrone_backup_stale_after_seconds{instance="never"}', values: 0+0x2900}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneBackupStale", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="IsochroneBackupMissing", alertstate="firing"})
        eval_time: 2890m
        exp_samples: [{labels: '{instance="never"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'up{instance="healthy", job="isochrone"}', values: 1+0x40}
      - {series: 'up{instance="failing", job="isochrone"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneDown", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_gossip_members{instance="healthy", liveness="alive"}', values: 1+0x40}
      - {series: 'isochrone_council_members{instance="healthy"}', values: 3+0x40}
      - {series: 'isochrone_gossip_members{instance="failing", liveness="alive"}', values: 0+0x40}
      - {series: 'isochrone_council_members{instance="failing"}', values: 3+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneCutOff", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_council_away_seconds_max{instance="healthy"}', values: 30+0x40}
      - {series: 'isochrone_council_away_seconds_max{instance="failing"}', values: 0+60x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneMemberAway", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_council_has_leader{instance="healthy"}', values: 1+0x40}
      - {series: 'isochrone_council_has_leader{instance="failing"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneNoLeader", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_http_requests_total{instance="healthy", route="kv", status="200"}', values: 0+100x40}
      - {series: 'isochrone_http_requests_total{instance="healthy", route="kv", status="503"}', values: 0+1x40}
      - {series: 'isochrone_http_requests_total{instance="healthy", route="readyz", status="503"}', values: 0+60x40}
      - {series: 'isochrone_http_requests_total{instance="failing", route="kv", status="200"}', values: 0+100x40}
      - {series: 'isochrone_http_requests_total{instance="failing", route="kv", status="503"}', values: 0+10x40}
      - {series: 'isochrone_http_requests_total{instance="failing", route="readyz", status="503"}', values: 0+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneRequestsFailing", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_node_read_age_seconds{instance="healthy"}', values: 0.2+0x40}
      - {series: 'isochrone_node_read_age_seconds{instance="failing"}', values: 0+60x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneReplicationBehind", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_strong_slots_moving{instance="healthy"}', values: 400-10x40}
      - {series: 'isochrone_strong_slots_moving{instance="failing"}', values: 7+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneMoveStuck", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_gossip_clock_offset_seconds{instance="healthy", peer="a"}', values: 0.3+0x40}
      - {series: 'isochrone_gossip_clock_offset_seconds{instance="healthy", peer="b"}', values: 0+0x40}
      - {series: 'isochrone_gossip_clock_offset_seconds{instance="failing", peer="a"}', values: -0.3+0x40}
      - {series: 'isochrone_gossip_clock_offset_seconds{instance="failing", peer="b"}', values: -0.3+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneClockSkew", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_namespace_fullness_ratio{instance="healthy", ns="cache"}', values: 1+0x40}
      - {series: 'isochrone_namespace_rejects_when_full{instance="healthy", ns="cache"}', values: 0+0x40}
      - {series: 'isochrone_namespace_fullness_ratio{instance="failing", ns="data"}', values: 0.9+0x40}
      - {series: 'isochrone_namespace_rejects_when_full{instance="failing", ns="data"}', values: 1+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneNamespaceNearlyFull", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_store_refused_full_total{instance="healthy"}', values: 5+0x40}
      - {series: 'isochrone_store_refused_full_total{instance="failing"}', values: 0+1x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneStoreFull", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_store_flush_lag_seconds{instance="healthy"}', values: 0+0x28 20 0+0x11}
      - {series: 'isochrone_store_flush_lag_seconds{instance="failing"}', values: 20+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneDiskTooSlow", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_store_corrupt_total{instance="healthy"}', values: 0+0x40}
      - {series: 'isochrone_store_corrupt_total{instance="failing"}', values: 0+0x10 1+0x30}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneDiskFailing", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_gossip_certificate_expiry_timestamp_seconds{instance="healthy"}', values: 7776000+0x40}
      - {series: 'isochrone_gossip_certificate_expiry_timestamp_seconds{instance="failing"}', values: 864000+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneCertificateExpiring", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_certificate_renewal_failing{instance="healthy"}', values: 0+0x25 1+0x5 0+0x10}
      - {series: 'isochrone_certificate_renewal_failing{instance="failing"}', values: 1+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneCertificateRenewalFailing", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_upstream_failures_total{instance="healthy", kind="connect"}', values: 0+1x40}
      - {series: 'isochrone_upstream_tries_total{instance="healthy"}', values: 0+100x40}
      - {series: 'isochrone_upstream_failures_total{instance="failing", kind="connect"}', values: 0+20x40}
      - {series: 'isochrone_upstream_tries_total{instance="failing"}', values: 0+100x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneOriginFailing", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_proxy_tls_not_after_seconds{instance="healthy"}', values: 7776000+0x40}
      - {series: 'isochrone_proxy_tls_not_after_seconds{instance="failing"}', values: 864000+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneHttpsCertificateExpiring", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_proxy_isolated{instance="healthy"}', values: 0+0x40}
      - {series: 'isochrone_proxy_isolated{instance="failing"}', values: 1+0x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneProxyIsolated", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_acme_certificate_failing{instance="healthy", on_demand="true"}', values: 1+0x40}
      - {series: 'isochrone_acme_certificate_failing{instance="failing", on_demand="false"}', values: 1+0x40}
      - {series: 'isochrone_acme_certificate_renewal_timestamp_seconds{instance="healthy", on_demand="false"}', values: 0+0x40}
      - {series: 'isochrone_acme_certificate_expiry_timestamp_seconds{instance="healthy", on_demand="false"}', values: 3000+0x40}
      - {series: 'isochrone_acme_certificate_renewal_timestamp_seconds{instance="failing", on_demand="false"}', values: 0+0x40}
      - {series: 'isochrone_acme_certificate_expiry_timestamp_seconds{instance="failing", on_demand="false"}', values: 1900+0x40}
      - {series: 'isochrone_audit_events_dropped_total{instance="healthy"}', values: 0+0x40}
      - {series: 'isochrone_audit_events_dropped_total{instance="failing"}', values: 0+1x40}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneAcmeOrderFailing", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="IsochroneAcmeCertificateExpiring", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]
      - expr: count by (instance) (ALERTS{alertname="IsochroneAuditEventsDropped", alertstate="firing"})
        eval_time: 30m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_health_level{instance="healthy"}', values: 1+0x60}
      - {series: 'isochrone_health_level{instance="failing"}', values: 2+0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneProblem", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_health_level{instance="healthy"}', values: 0+0x60}
      - {series: 'isochrone_health_level{instance="failing"}', values: 1+0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneNeedsAttention", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_volume_free_bytes{instance="healthy"}', values: 20+0x60}
      - {series: 'isochrone_volume_free_bytes{instance="failing"}', values: 5+0x60}
      - {series: 'isochrone_volume_bytes{instance="healthy"}', values: 100+0x60}
      - {series: 'isochrone_volume_bytes{instance="failing"}', values: 100+0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneDiskSpaceLow", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_memory_used_bytes{instance="healthy"}', values: 72+0x60}
      - {series: 'isochrone_memory_used_bytes{instance="failing"}', values: 90+0x60}
      - {series: 'isochrone_memory_limit_bytes{instance="healthy"}', values: 100+0x60}
      - {series: 'isochrone_memory_limit_bytes{instance="failing"}', values: 100+0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneMemoryLow", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_proxy_errors_total{instance="healthy", origin="shop"}', values: 0+1x60}
      - {series: 'isochrone_proxy_errors_total{instance="failing", origin="shop"}', values: 0+50x60}
      - {series: 'isochrone_proxy_requests_total{instance="healthy", origin="shop", cache="miss"}', values: 0+100x60}
      - {series: 'isochrone_proxy_requests_total{instance="failing", origin="shop", cache="miss"}', values: 0+100x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneSiteFailing", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_proxy_cache_early_evictions_total{instance="healthy"}', values: 0+50x60}
      - {series: 'isochrone_proxy_cache_early_evictions_total{instance="failing"}', values: 0+50x60}
      - {series: 'isochrone_proxy_requests_total{instance="healthy", origin="shop", cache="miss"}', values: 0+100x60}
      - {series: 'isochrone_proxy_requests_total{instance="failing", origin="shop", cache="miss"}', values: 0+100x60}
      - {series: 'isochrone_proxy_cache_bytes_max{instance="healthy", tier="disk"}', values: 100+0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneProxyCacheTooSmall", alertstate="firing"})
        eval_time: 55m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]

  - interval: 1m
    input_series:
      - {series: 'isochrone_proxy_cache_disk_suspended{instance="healthy"}', values: 0+0x60}
      - {series: 'isochrone_proxy_cache_disk_suspended{instance="failing"}', values: 1+0x60}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="IsochroneProxyDiskFailing", alertstate="firing"})
        eval_time: 40m
        exp_samples: [{labels: '{instance="failing"}', value: 1}]
