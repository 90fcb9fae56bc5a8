resource "roadstead_security_policy" "own" {
  required_sign_in       = "second_factor"
  require_grant_approval = true
}
