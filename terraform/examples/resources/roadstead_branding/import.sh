terraform import roadstead_branding.this fleet
