#cloud-config
# User data for the hosts of an autoscaling group, on Debian or Ubuntu. Each host installs Tribune and enrolls as a
# client agent under its host name. docs/deploy/provision-a-fleet.md explains how to fill in the three @NAMES@.

write_files:
  - path: /etc/tribune.d/group.invitation
    permissions: "0640"
    content: "@INVITATION@"

  - path: /etc/tribune.d/agent.hcl
    permissions: "0640"
    content: |
      data_dir        = "/var/lib/tribune"
      invitation_file = "/etc/tribune.d/group.invitation"

      # A host that the group shuts down leaves at once, instead of being listed as failed for 72 hours.
      leave_on_terminate = true

runcmd:
  - |
    set -e
    curl --fail --silent --show-error --location --retry 5 --retry-connrefused -o /var/cache/tribune.deb '@PACKAGE_URL@'
    echo '@PACKAGE_SHA256@  /var/cache/tribune.deb' | sha256sum --check
    apt-get -o DPkg::Lock::Timeout=300 install --yes --no-install-recommends /var/cache/tribune.deb
    # The group exists only now that the package is installed.
    chgrp tribune /etc/tribune.d/group.invitation /etc/tribune.d/agent.hcl
    # The boot does not wait for the servers. `journalctl -u tribune` shows why a host has not enrolled.
    systemctl enable --now --no-block tribune
