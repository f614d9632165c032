# Two federated datacenters. The name of a host becomes its node name in Tribune.
#
# Set tribune_address on a host that has several networks, to the address at which the other hosts reach it.
tribune:
  vars:
    # The Debian package, on the machine that runs Ansible.
    tribune_package: tribune.deb
    tribune_primary: dc1
  children:
    tribune_servers:
      hosts:
        server1: { ansible_host: 10.0.1.11, tribune_datacenter: dc1 }
        server2: { ansible_host: 10.0.1.12, tribune_datacenter: dc1 }
        server3: { ansible_host: 10.0.1.13, tribune_datacenter: dc1 }
        server4: { ansible_host: 10.0.2.11, tribune_datacenter: dc2 }
        server5: { ansible_host: 10.0.2.12, tribune_datacenter: dc2 }
        server6: { ansible_host: 10.0.2.13, tribune_datacenter: dc2 }
    tribune_clients:
      hosts:
        web1: { ansible_host: 10.0.1.21, tribune_datacenter: dc1 }
        web2: { ansible_host: 10.0.2.21, tribune_datacenter: dc2 }
