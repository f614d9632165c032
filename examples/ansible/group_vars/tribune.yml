# What the playbooks derive from the inventory. Put your own variables into the inventory.

# The hosts of this host's datacenter, and the servers among them.
site_hosts: >-
  {{ groups.tribune | map('extract', hostvars) | selectattr('tribune_datacenter', 'eq', tribune_datacenter)
     | map(attribute='inventory_hostname') }}
site_servers: "{{ groups.tribune_servers | select('in', site_hosts) }}"
in_primary: "{{ tribune_datacenter == tribune_primary }}"

# The flags that `tribune init` and `tribune join` share.
setup_flags: >-
  -format=json -node={{ inventory_hostname | quote }}
  {{ '-advertise=' ~ tribune_address | quote if tribune_address is defined else '' }}

package_copy: /var/cache/tribune.deb
health_command: tribune status -wait={{ tribune_wait | default('2m') | quote }}
