# Unit tests of the alert rules, for `promtool test rules`. Each alert has one case that fires and one that does not.
rule_files: [../monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
  - name: RoadsteadProcessDown fires
    interval: 1m
    input_series:
      - { series: 'up{job="roadstead"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadProcessDown",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadProcessDown stays quiet
    interval: 1m
    input_series:
      - { series: 'up{job="roadstead"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadProcessDown",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadDatabaseUnavailable fires
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_database_up', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDatabaseUnavailable",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadDatabaseUnavailable stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_database_up', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDatabaseUnavailable",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadMemberOffline fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_member_online{role="cell",name="a",zone="a"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadMemberOffline",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadMemberOffline stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_member_online{role="cell",name="a",zone="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadMemberOffline",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadCellUnreachable fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_cell_reachable{name="a",zone="a"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadCellUnreachable",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadCellUnreachable stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_cell_reachable{name="a",zone="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadCellUnreachable",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadLinkDown fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_unhealthy_links{state="down",from="zone/a",to="zone/c"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadLinkDown",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadLinkDown stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_unhealthy_links{state="down",from="zone/a",to="zone/c"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadLinkDown",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadLinkDegraded fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_unhealthy_links{state="degraded",from="cell/a",to="cell/b"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadLinkDegraded",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadLinkDegraded stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_unhealthy_links{state="degraded",from="cell/a",to="cell/b"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadLinkDegraded",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadManagersDisagree fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_disputed_cells', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadManagersDisagree",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadManagersDisagree stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_disputed_cells', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadManagersDisagree",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadGatewayIsolated fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_gateway_isolated{role="gateway",name="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadGatewayIsolated",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadGatewayIsolated stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_gateway_isolated{role="gateway",name="a"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadGatewayIsolated",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadEdgeNotFollowing fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_edge_fault{kind="not_following",name="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadEdgeNotFollowing",alertstate="firing",name="a"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadEdgeNotFollowing stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_edge_fault{kind="not_following"}', values: '0x70' }
      - { series: 'roadstead_fleet_edge_fault{kind="certificate_invalid",name="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadEdgeNotFollowing",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadEdgeCertificateInvalid fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_edge_fault{kind="certificate_invalid",name="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadEdgeCertificateInvalid",alertstate="firing",name="a"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadEdgeCertificateInvalid stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_edge_fault{kind="certificate_invalid"}', values: '0x70' }
      - { series: 'roadstead_fleet_edge_fault{kind="certificate_expiring",name="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadEdgeCertificateInvalid",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadEdgeCertificateExpiring fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_edge_fault{kind="certificate_expiring",name="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadEdgeCertificateExpiring",alertstate="firing",name="a"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadEdgeCertificateExpiring stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_edge_fault{kind="certificate_expiring"}', values: '0x70' }
      - { series: 'roadstead_fleet_edge_fault{kind="not_following",name="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadEdgeCertificateExpiring",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadDiskStalled fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_disk_stalled_seconds{role="cell",name="a"}', values: '1x70' }
      - { series: 'roadstead_cell_disk_stalled_seconds{instance="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDiskStalled",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadDiskStalled fires without a manager
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_disk_stalled_seconds{instance="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDiskStalled",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadDiskStalled stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_disk_stalled_seconds{role="cell",name="a"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDiskStalled",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadReplicasNotServing fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_replicas_not_serving{role="cell",name="a"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadReplicasNotServing",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadReplicasNotServing stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_replicas_not_serving{role="cell",name="a"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadReplicasNotServing",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadProbesFailing fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_probes_failing{instance="m1",cell="a"}', values: '0x70' }
      - { series: 'roadstead_fleet_probes_failing{instance="m1",gateway="g"}', values: '1x70' }
      - { series: 'roadstead_fleet_probes_failing{instance="m2",gateway="g"}', values: '1x70' }
    promql_expr_test:
      - expr: count by (gateway) (ALERTS{alertname="RoadsteadProbesFailing",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ labels: '{gateway="g"}', value: 1 }]
  - name: RoadsteadProbesFailing stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_probes_failing{cell="a"}', values: '0x59 1 0x10' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadProbesFailing",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadClustersUnavailable fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_unavailable', values: '2x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClustersUnavailable",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadClustersUnavailable stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_unavailable', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClustersUnavailable",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadClustersDegraded fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_degraded', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClustersDegraded",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadClustersDegraded stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_degraded', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClustersDegraded",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadClustersQuarantined fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_quarantined', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClustersQuarantined",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadClustersQuarantined fires for deleted clusters
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_quarantined', values: '0x70' }
      - { series: 'roadstead_fleet_organizations_quarantined', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClustersQuarantined",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadClustersQuarantined stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_quarantined', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClustersQuarantined",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadDedicatedCellNeeded fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_awaiting_dedicated_cell', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDedicatedCellNeeded",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadDedicatedCellNeeded stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_clusters_awaiting_dedicated_cell', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDedicatedCellNeeded",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadReplicasWithoutQuorum fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_replicas_without_quorum', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadReplicasWithoutQuorum",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadReplicasWithoutQuorum stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_replicas_without_quorum', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadReplicasWithoutQuorum",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadFrequentLeaderChanges fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_leader_changes_total', values: '0+10x70' }
      - { series: 'roadstead_cell_replicas{state="open"}', values: '10x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadFrequentLeaderChanges",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadFrequentLeaderChanges stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_leader_changes_total', values: '0+1x70' }
      - { series: 'roadstead_cell_replicas{state="open"}', values: '10x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadFrequentLeaderChanges",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadReplicasUnreadable fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_replicas{state="damaged"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadReplicasUnreadable",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadReplicasUnreadable stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_replicas{state="damaged"}', values: '0x70' }
      - { series: 'roadstead_cell_replicas{state="open"}', values: '5x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadReplicasUnreadable",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadHostBusy fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_cpu_pressure_percent', values: '75+0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadHostBusy",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadHostBusy stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_cpu_pressure_percent', values: '74+0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadHostBusy",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadSlowDisk fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_fsync_seconds_total', values: '0+5x70' }
      - { series: 'roadstead_cell_fsyncs_total', values: '0+100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadSlowDisk",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadSlowDisk stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_fsync_seconds_total', values: '0+0.2x70' }
      - { series: 'roadstead_cell_fsyncs_total', values: '0+100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadSlowDisk",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadDiskAlmostFull fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_disk_free_bytes', values: '5x70' }
      - { series: 'roadstead_cell_disk_size_bytes', values: '100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDiskAlmostFull",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadDiskAlmostFull stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_disk_free_bytes', values: '50x70' }
      - { series: 'roadstead_cell_disk_size_bytes', values: '100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadDiskAlmostFull",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadMemoryAlmostFull fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_memory_free_bytes', values: '5x70' }
      - { series: 'roadstead_cell_memory_limit_bytes', values: '100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadMemoryAlmostFull",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadMemoryAlmostFull stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_memory_free_bytes', values: '50x70' }
      - { series: 'roadstead_cell_memory_limit_bytes', values: '100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadMemoryAlmostFull",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadSheddingLoad fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_memory_shed_clusters', values: '2x70' }
      - { series: 'roadstead_cell_memory_refusing_wakes', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadSheddingLoad",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadSheddingLoad stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_memory_shed_clusters', values: '0x70' }
      - { series: 'roadstead_cell_memory_refusing_wakes', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadSheddingLoad",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadFleetIncomplete fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_part_missing{part="gateway"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadFleetIncomplete",alertstate="firing",part="gateway"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadFleetIncomplete stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_part_missing{part="gateway"}', values: '1x10 0x59' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadFleetIncomplete",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadBackupStoreUnavailable fires
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_backup_store_up{url="s3://backups"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBackupStoreUnavailable",alertstate="firing",url="s3://backups"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadBackupStoreUnavailable stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_backup_store_up{url="s3://backups"}', values: '0x58 1x11' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBackupStoreUnavailable",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadBackupLagging fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_backup_lag_seconds', values: '900x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBackupLagging",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadBackupLagging stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_backup_lag_seconds', values: '5x70' }
      - { series: 'roadstead_cell_backup_failing_clusters', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBackupLagging",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadBackupVerificationFailed fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_backup_verification_failures', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBackupVerificationFailed",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadBackupVerificationFailed stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_backup_verification_failures', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBackupVerificationFailed",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadRestoreStuck fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_unfinished_restores', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadRestoreStuck",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadRestoreStuck stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_unfinished_restores', values: '0x50 1x20' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadRestoreStuck",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadManagerBackupOld fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_manager_backup_age_seconds', values: '20000x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadManagerBackupOld",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadManagerBackupOld stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_manager_backup_age_seconds', values: '1800x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadManagerBackupOld",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadJournalLagging fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_journal_lag_seconds', values: '0+60x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadJournalLagging",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadJournalLagging stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_journal_lag_seconds', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadJournalLagging",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadProviderGrantsOutdated fires
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_cloud_providers_outdated', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadProviderGrantsOutdated",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadProviderGrantsOutdated stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_cloud_providers_outdated', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadProviderGrantsOutdated",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadShardMoveStuck fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_shard_moves_stuck', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadShardMoveStuck",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadShardMoveStuck stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_shard_moves_stuck', values: '1x10 0x60' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadShardMoveStuck",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadShardMoveStuck fires for replicas that never arrive
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_shard_moves', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadShardMoveStuck",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadShardMoveStuck stays quiet while clusters arrive
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_shard_moves', values: '100-1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadShardMoveStuck",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadFleetKeyRotationStuck fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_key_rotation_running', values: '1x190' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadFleetKeyRotationStuck",alertstate="firing"})
        eval_time: 3h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadFleetKeyRotationStuck stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_key_rotation_running', values: '1x10 0x180' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadFleetKeyRotationStuck",alertstate="firing"})
        eval_time: 3h
        exp_samples: []
  - name: RoadsteadCertificateExpiring fires
    interval: 1m
    input_series:
      - { series: 'roadstead_certificate_expiry_timestamp_seconds{certificate="fleet"}', values: '86400x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadCertificateExpiring",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadCertificateExpiring stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_certificate_expiry_timestamp_seconds{certificate="fleet"}', values: '5000000x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadCertificateExpiring",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadAcmeCertificateMissing fires
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_acme_pending', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadAcmeCertificateMissing",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadAcmeCertificateMissing stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_acme_pending', values: '1x55 0x15' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadAcmeCertificateMissing",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadClientReleaseRefused fires
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_client_releases_refused', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClientReleaseRefused",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadClientReleaseRefused stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_manager_client_releases_refused', values: '0x50 1x20' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClientReleaseRefused",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadConnectionsNearLimit fires
    interval: 1m
    input_series:
      - { series: 'roadstead_connections', values: '90x70' }
      - { series: 'roadstead_connection_limit', values: '100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadConnectionsNearLimit",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadConnectionsNearLimit stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_connections', values: '10x70' }
      - { series: 'roadstead_connection_limit', values: '100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadConnectionsNearLimit",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadHighErrorRate fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_requests_total{class="5xx"}', values: '0+20x70' }
      - { series: 'roadstead_cell_requests_total{class="2xx"}', values: '0+80x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadHighErrorRate",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadHighErrorRate stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_requests_total{class="5xx"}', values: '0+1x70' }
      - { series: 'roadstead_cell_requests_total{class="2xx"}', values: '0+99x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadHighErrorRate",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadHighLatency fires
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_request_duration_seconds_bucket{le="1"}', values: '0+50x70' }
      - { series: 'roadstead_cell_request_duration_seconds_bucket{le="5"}', values: '0+100x70' }
      - { series: 'roadstead_cell_request_duration_seconds_bucket{le="+Inf"}', values: '0+100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadHighLatency",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadHighLatency stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_cell_request_duration_seconds_bucket{le="1"}', values: '0+100x70' }
      - { series: 'roadstead_cell_request_duration_seconds_bucket{le="5"}', values: '0+100x70' }
      - { series: 'roadstead_cell_request_duration_seconds_bucket{le="+Inf"}', values: '0+100x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadHighLatency",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadUpgradeUnfinished fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_versions', values: '2x1600' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadUpgradeUnfinished",alertstate="firing"})
        eval_time: 25h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadUpgradeUnfinished stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_versions', values: '1x1600' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadUpgradeUnfinished",alertstate="firing"})
        eval_time: 25h
        exp_samples: []
  - name: RoadsteadFleetOwnerConflict fires
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="fleet-owner"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadFleetOwnerConflict",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadFleetOwnerConflict stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="fleet-owner"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadFleetOwnerConflict",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadMemberDiskConflict fires
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="member-identity"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadMemberDiskConflict",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadMemberDiskConflict stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="member-identity"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadMemberDiskConflict",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadReplicasDiverged fires
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="replica-digest"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadReplicasDiverged",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadReplicasDiverged stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="replica-digest"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadReplicasDiverged",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadBackupHistoryConflict fires
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="backup-history"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBackupHistoryConflict",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadBackupHistoryConflict stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="backup-history"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBackupHistoryConflict",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadClockSkew fires
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="clock"}', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClockSkew",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadClockSkew stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_safeguard_finding{safeguard="clock"}', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadClockSkew",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
  - name: RoadsteadBrakeApplied fires
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_brake_applied', values: '1x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBrakeApplied",alertstate="firing"})
        eval_time: 1h
        exp_samples: [{ value: 1 }]
  - name: RoadsteadBrakeApplied stays quiet
    interval: 1m
    input_series:
      - { series: 'roadstead_fleet_brake_applied', values: '0x70' }
    promql_expr_test:
      - expr: count(ALERTS{alertname="RoadsteadBrakeApplied",alertstate="firing"})
        eval_time: 1h
        exp_samples: []
