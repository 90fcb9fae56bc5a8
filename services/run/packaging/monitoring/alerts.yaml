# Prometheus alert rules for a Roadstead fleet. Each alert has an entry in docs/operations/runbook.md.
groups:
  - name: roadstead
    rules:
      - alert: RoadsteadProcessDown
        expr: 'up{job=~"roadstead.*"} == 0'
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Prometheus cannot reach the admin port of a Roadstead process.
          runbook: docs/operations/runbook.md#roadsteadprocessdown
      - alert: RoadsteadDatabaseUnavailable
        expr: 'roadstead_manager_database_up == 0'
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: A manager cannot query its database.
          runbook: docs/operations/runbook.md#roadsteaddatabaseunavailable
      - alert: RoadsteadMemberOffline
        expr: 'min by (role, name, zone) (roadstead_fleet_member_online) == 0'
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A member of the fleet sends no heartbeats.
          runbook: docs/operations/runbook.md#roadsteadmemberoffline
      - alert: RoadsteadCellUnreachable
        expr: 'min by (name, zone) (roadstead_fleet_cell_reachable) == 0'
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: No manager and no other cell reaches a cell.
          runbook: docs/operations/runbook.md#roadsteadcellunreachable
      - alert: RoadsteadLinkDown
        expr: 'max by (from, to) (roadstead_fleet_unhealthy_links{state="down"}) > 0'
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A link between running members or zones is down.
          runbook: docs/operations/runbook.md#roadsteadlinkdown
      - alert: RoadsteadLinkDegraded
        expr: 'max by (from, to) (roadstead_fleet_unhealthy_links{state="degraded"}) > 0'
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A link between running members or zones is unstable or slow.
          runbook: docs/operations/runbook.md#roadsteadlinkdegraded
      - alert: RoadsteadManagersDisagree
        expr: 'max(roadstead_fleet_disputed_cells) > 0'
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Some managers reach a cell and others do not.
          runbook: docs/operations/runbook.md#roadsteadmanagersdisagree
      - alert: RoadsteadGatewayIsolated
        expr: 'max by (name) (roadstead_fleet_gateway_isolated) > 0'
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A gateway reaches no cell.
          runbook: docs/operations/runbook.md#roadsteadgatewayisolated
      - alert: RoadsteadEdgeNotFollowing
        expr: 'max by (name) (roadstead_fleet_edge_fault{kind="not_following"}) > 0'
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: An edge is down, or misses new links and revocations.
          runbook: docs/operations/runbook.md#roadsteadedgenotfollowing
      - alert: RoadsteadEdgeCertificateInvalid
        expr: 'max by (name) (roadstead_fleet_edge_fault{kind="certificate_invalid"}) > 0'
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Browsers refuse an edge's certificate for links.
          runbook: docs/operations/runbook.md#roadsteadedgecertificateinvalid
      - alert: RoadsteadEdgeCertificateExpiring
        expr: 'max by (name) (roadstead_fleet_edge_fault{kind="certificate_expiring"}) > 0'
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: An edge's certificate for links expires in less than 10 days.
          runbook: docs/operations/runbook.md#roadsteadedgecertificateexpiring
      - alert: RoadsteadDiskStalled
        expr: 'max by (role, name) (roadstead_fleet_disk_stalled_seconds) > 0 or (roadstead_cell_disk_stalled_seconds > 0 unless on () roadstead_fleet_disk_stalled_seconds)'
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The disk of a member has stopped completing writes.
          runbook: docs/operations/runbook.md#roadsteaddiskstalled
      - alert: RoadsteadReplicasNotServing
        expr: 'max by (name) (roadstead_fleet_replicas_not_serving) > 0'
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: A cell has replicas that do not serve.
          runbook: docs/operations/runbook.md#roadsteadreplicasnotserving
      - alert: RoadsteadProbesFailing
        expr: 'max by (gateway, cell) (roadstead_fleet_probes_failing) > 0'
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Requests fail through a gateway, to a cell, or between the two.
          runbook: docs/operations/runbook.md#roadsteadprobesfailing
      - alert: RoadsteadClustersUnavailable
        expr: 'min(roadstead_fleet_clusters_unavailable) > 0'
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: Some clusters do not serve.
          runbook: docs/operations/runbook.md#roadsteadclustersunavailable
      - alert: RoadsteadClustersDegraded
        expr: 'min(roadstead_fleet_clusters_degraded) > 0'
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Some clusters have a replica that is missing or does not serve.
          runbook: docs/operations/runbook.md#roadsteadclustersdegraded
      - alert: RoadsteadClustersQuarantined
        expr: 'min(roadstead_fleet_clusters_quarantined) > 0 or min(roadstead_fleet_organizations_quarantined) > 0'
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: A cluster caused a fault in a shared cell and is quarantined.
          runbook: docs/operations/runbook.md#roadsteadclustersquarantined
      - alert: RoadsteadDedicatedCellNeeded
        expr: 'min(roadstead_fleet_clusters_awaiting_dedicated_cell) > 0'
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: A cluster waits for a dedicated cell.
          runbook: docs/operations/runbook.md#roadsteaddedicatedcellneeded
      - alert: RoadsteadReplicasWithoutQuorum
        expr: 'roadstead_cell_replicas_without_quorum > 0'
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: A cell has replicas that cannot reach a quorum.
          runbook: docs/operations/runbook.md#roadsteadreplicaswithoutquorum
      - alert: RoadsteadFrequentLeaderChanges
        expr: 'increase(roadstead_cell_leader_changes_total[15m]) > 3 * clamp_min(sum without (state) (roadstead_cell_replicas), 1)'
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: Leaders move to a cell again and again.
          runbook: docs/operations/runbook.md#roadsteadfrequentleaderchanges
      - alert: RoadsteadReplicasUnreadable
        expr: 'roadstead_cell_replicas{state=~"damaged|awaiting_key"} > 0'
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: A cell cannot open some of its replicas.
          runbook: docs/operations/runbook.md#roadsteadreplicasunreadable
      - alert: RoadsteadSlowDisk
        expr: 'rate(roadstead_cell_fsync_seconds_total[5m]) / rate(roadstead_cell_fsyncs_total[5m]) > 0.025'
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A cell's fsync takes more than 25 ms on average.
          runbook: docs/operations/runbook.md#roadsteadslowdisk
      - alert: RoadsteadHostBusy
        expr: 'roadstead_cell_cpu_pressure_percent >= 75'
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A cell's host waits for a CPU at least 75 % of the time.
          runbook: docs/operations/runbook.md#roadsteadhostbusy
      - alert: RoadsteadDiskAlmostFull
        expr: 'roadstead_cell_disk_free_bytes / roadstead_cell_disk_size_bytes < 0.1'
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: A cell has less than 10 % of its disk free.
          runbook: docs/operations/runbook.md#roadsteaddiskalmostfull
      - alert: RoadsteadMemoryAlmostFull
        expr: 'roadstead_cell_memory_free_bytes / roadstead_cell_memory_limit_bytes < 0.1'
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: A cell has less than 10 % of its memory free.
          runbook: docs/operations/runbook.md#roadsteadmemoryalmostfull
      - alert: RoadsteadSheddingLoad
        expr: 'roadstead_cell_memory_shed_clusters > 0 or roadstead_cell_memory_refusing_wakes > 0'
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: A cell lacks memory, and keeps clusters below their budget or hibernated.
          runbook: docs/operations/runbook.md#roadsteadsheddingload
      - alert: RoadsteadFleetIncomplete
        expr: 'min by (part) (roadstead_fleet_part_missing) == 1'
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: The fleet has no {{ $labels.part }}.
          runbook: docs/operations/runbook.md#roadsteadfleetincomplete
      - alert: RoadsteadBackupStoreUnavailable
        expr: 'min by (url) (roadstead_manager_backup_store_up) == 0'
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: A manager cannot read the backup store {{ $labels.url }}.
          runbook: docs/operations/runbook.md#roadsteadbackupstoreunavailable
      - alert: RoadsteadBackupLagging
        expr: 'roadstead_cell_backup_lag_seconds > 300 or roadstead_cell_backup_failing_clusters > 0'
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: A cell cannot back up its clusters.
          runbook: docs/operations/runbook.md#roadsteadbackuplagging
      - alert: RoadsteadBackupVerificationFailed
        expr: 'max(roadstead_fleet_backup_verification_failures) > 0'
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: A backup could not be restored in a test.
          runbook: docs/operations/runbook.md#roadsteadbackupverificationfailed
      - alert: RoadsteadRestoreStuck
        expr: 'roadstead_cell_unfinished_restores > 0'
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: A restore has changed a part of a cluster, and does not finish.
          runbook: docs/operations/runbook.md#roadsteadrestorestuck
      - alert: RoadsteadManagerBackupOld
        expr: 'min(roadstead_fleet_manager_backup_age_seconds) > 3 * 3600'
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: The managers' database has not been backed up for three hours.
          runbook: docs/operations/runbook.md#roadsteadmanagerbackupold
      - alert: RoadsteadJournalLagging
        expr: 'max(roadstead_fleet_journal_lag_seconds) > 60'
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Changes to the managers' database do not reach the bucket.
          runbook: docs/operations/runbook.md#roadsteadjournallagging
      - alert: RoadsteadProviderGrantsOutdated
        expr: 'max(roadstead_manager_cloud_providers_outdated) > 0'
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A cloud provider does not learn which cells host each cluster.
          runbook: docs/operations/runbook.md#roadsteadprovidergrantsoutdated
      - alert: RoadsteadShardMoveStuck
        expr: 'max(roadstead_fleet_shard_moves_stuck) > 0 or (max(roadstead_fleet_shard_moves) > 0 and max(changes(roadstead_fleet_shard_moves[30m])) == 0)'
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: A cluster does not finish moving to its organization's shard.
          runbook: docs/operations/runbook.md#roadsteadshardmovestuck
      - alert: RoadsteadFleetKeyRotationStuck
        expr: 'max(roadstead_fleet_key_rotation_running) > 0'
        for: 2h
        labels: { severity: warning }
        annotations:
          summary: A rotation of the fleet key has run for two hours.
          runbook: docs/operations/runbook.md#roadsteadfleetkeyrotationstuck
      - alert: RoadsteadCertificateExpiring
        expr: 'roadstead_certificate_expiry_timestamp_seconds - time() < 14 * 86400'
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: A certificate expires in less than 14 days.
          runbook: docs/operations/runbook.md#roadsteadcertificateexpiring
      - alert: RoadsteadAcmeCertificateMissing
        expr: 'roadstead_manager_acme_pending == 1'
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: A manager has never obtained a certificate through ACME.
          runbook: docs/operations/runbook.md#roadsteadacmecertificatemissing
      - alert: RoadsteadClientReleaseRefused
        expr: 'roadstead_manager_client_releases_refused > 0'
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: A manager does not offer a release of the clients, because it fails its verification.
          runbook: docs/operations/runbook.md#roadsteadclientreleaserefused
      - alert: RoadsteadConnectionsNearLimit
        expr: 'roadstead_connections / roadstead_connection_limit > 0.8'
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: A gateway, edge or cell uses more than 80 % of its connections.
          runbook: docs/operations/runbook.md#roadsteadconnectionsnearlimit
      - alert: RoadsteadHighErrorRate
        expr: 'sum without (class) (rate(roadstead_cell_requests_total{class="5xx"}[5m])) / sum without (class) (rate(roadstead_cell_requests_total[5m])) > 0.05'
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: More than 5 % of a cell's API requests fail.
          runbook: docs/operations/runbook.md#roadsteadhigherrorrate
      - alert: RoadsteadHighLatency
        expr: 'histogram_quantile(0.99, rate(roadstead_cell_request_duration_seconds_bucket[5m])) > 1'
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: More than 1 % of a cell's API requests take over a second.
          runbook: docs/operations/runbook.md#roadsteadhighlatency
      - alert: RoadsteadUpgradeUnfinished
        expr: 'max(roadstead_fleet_versions) > 1'
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: The fleet has run two versions for a day.
          runbook: docs/operations/runbook.md#roadsteadupgradeunfinished
      - alert: RoadsteadFleetOwnerConflict
        expr: 'max(roadstead_safeguard_finding{safeguard="fleet-owner"}) > 0'
        labels: { severity: critical }
        annotations:
          summary: 'Two copies of the fleet use the same cells or the same backup store.'
          runbook: docs/operations/runbook.md#roadsteadfleetownerconflict
      - alert: RoadsteadMemberDiskConflict
        expr: 'roadstead_safeguard_finding{safeguard="member-identity"} > 0'
        labels: { severity: critical }
        annotations:
          summary: 'A member runs on an old or cloned disk: {{ or $labels.member $labels.instance }}.'
          runbook: docs/operations/runbook.md#roadsteadmemberdiskconflict
      - alert: RoadsteadReplicasDiverged
        expr: 'roadstead_safeguard_finding{safeguard="replica-digest"} > 0'
        labels: { severity: critical }
        annotations:
          summary: 'The replica of cluster {{ $labels.cluster }} on {{ or $labels.member $labels.instance }} differs from another.'
          runbook: docs/operations/runbook.md#roadsteadreplicasdiverged
      - alert: RoadsteadBackupHistoryConflict
        expr: 'roadstead_safeguard_finding{safeguard="backup-history"} > 0'
        labels: { severity: critical }
        annotations:
          summary: 'The backup of cluster {{ $labels.cluster }} has a history that its replica on {{ or $labels.member $labels.instance }} lacks.'
          runbook: docs/operations/runbook.md#roadsteadbackuphistoryconflict
      - alert: RoadsteadClockSkew
        expr: 'max by (member) (roadstead_safeguard_finding{safeguard="clock"}) > 0'
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: 'The clock of {{ or $labels.member "the database" }} has jumped, or differs from the others.'
          runbook: docs/operations/runbook.md#roadsteadclockskew
      - alert: RoadsteadBrakeApplied
        expr: 'max(roadstead_fleet_brake_applied) > 0'
        labels: { severity: warning }
        annotations:
          summary: 'The brake has paused all purging, pruning and deletion of cloud resources.'
          runbook: docs/operations/runbook.md#roadsteadbrakeapplied
