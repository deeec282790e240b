blank_issues_enabled: true
contact_links:
  - name: Security
    url: https://github.com/PumpkinSeed/locker/security/advisories/new
    about: Report a security vulnerability privately.
