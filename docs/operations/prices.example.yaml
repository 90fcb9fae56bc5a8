# Sample prices per hour, for `roadstead fleet prices update --settings-file FILE`. They are not a cloud's current prices.
currency: USD
control_plane_active_hour: 0.1
control_plane_idle_hour: 0.01
replicated_active_hour: 0.2
replicated_idle_hour: 0.02
dedicated_cell_hour: 0.05
machine_hour: 0.1
load_balancer_hour: 0.025
volume_gib_hour: 0.00011
snapshot_gib_hour: 0.00007
backup_gib_hour: 0.00003
link_hour: 0.002
# For each GiB that links send, not per hour.
link_sent_gib: 0.09
machine_types:
  - {name: t3.small, machine_hour: 0.021, spot_machine_hour: 0.007}
  - {name: t3.medium, machine_hour: 0.042, spot_machine_hour: 0.014}
  - {name: m6i.large, machine_hour: 0.096, spot_machine_hour: 0.036}
  - {name: m6i.xlarge, machine_hour: 0.192, spot_machine_hour: 0.072}
