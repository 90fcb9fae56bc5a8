data "roadstead_fleet_incidents" "example" {
  cell = "cell-1"
}
