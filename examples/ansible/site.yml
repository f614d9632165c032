# Sets up the datacenters of the inventory and federates them. Run it again to add or replace hosts, or after a failure.
# It neither upgrades nor restarts an agent: see upgrade.yml.
#
# The first play sets the fact `tribune_stage` of each host that it can reach. An unreachable host has none, so it is
# never taken for an empty one.
#
#   empty     has neither a configuration nor data
#   partial   has only data, as after an interrupted setup
#   set_up    `init` or `join` has written its configuration
#   running   is set up, and its agent has started

- name: Install Tribune
  hosts: tribune
  become: true
  gather_facts: false
  tasks:
    - name: Refuse check mode
      ansible.builtin.fail:
        msg: --check is not supported, because each step depends on the result of the previous one.
      when: ansible_check_mode

    - name: Check the inventory
      ansible.builtin.assert:
        that: tribune_datacenter in datacenters and tribune_primary in datacenters
        fail_msg: "{{ tribune_datacenter }} and {{ tribune_primary }} must each have a host in tribune_servers."
        quiet: true
      vars:
        datacenters: "{{ groups.tribune_servers | map('extract', hostvars, 'tribune_datacenter') }}"

    - name: Look for an earlier setup
      ansible.builtin.shell: |
        if [ -e /usr/bin/tribune ]; then echo installed; fi
        if [ -e /etc/tribune.d/00-agent.hcl ]; then echo set_up
        elif [ -n "$(ls -A /var/lib/tribune 2>/dev/null)" ]; then echo partial
        else echo empty; fi
      register: found
      changed_when: false

    - name: Record what was found
      ansible.builtin.set_fact:
        tribune_stage: "{{ found.stdout_lines | last }}"

    - name: Install Tribune where it is missing
      when: "'installed' not in found.stdout_lines"
      block:
        - name: Copy the package
          ansible.builtin.copy:
            src: "{{ tribune_package }}"
            dest: "{{ package_copy }}"
            mode: "0644"

        - name: Install the package
          ansible.builtin.apt:
            deb: "{{ package_copy }}"

    - name: Start the agents that are set up
      ansible.builtin.systemd_service:
        name: tribune
        state: started
        enabled: true
      when: tribune_stage == 'set_up'

    - name: Record the running agents
      ansible.builtin.set_fact:
        tribune_stage: running
      when: tribune_stage == 'set_up'

- name: Create the datacenters
  hosts: tribune_servers
  become: true
  gather_facts: false
  # No other host can join a datacenter that could not be created.
  any_errors_fatal: true
  vars:
    site_stages: "{{ site_servers | map('extract', hostvars) | map(attribute='tribune_stage', default='unknown') }}"
    is_founder: "{{ inventory_hostname == site_servers[0] and site_stages | intersect(['set_up', 'running']) == [] }}"
    # Any host of the inventory that is set up is evidence that the primary exists.
    witnesses: "{{ (groups.tribune if in_primary else site_hosts) | reject('eq', inventory_hostname) }}"
    not_empty: >-
      {{ witnesses | difference(witnesses | map('extract', hostvars) | selectattr('tribune_stage', 'defined')
         | selectattr('tribune_stage', 'eq', 'empty') | map(attribute='inventory_hostname')) | sort }}
  tasks:
    - name: Refuse to create a datacenter that may exist
      ansible.builtin.fail:
        msg: >-
          Not creating {{ tribune_datacenter }}, because it may exist already. These hosts are unreachable, are
          excluded by --limit, or have been set up before: {{ not_empty | join(', ') }}. If all servers of
          {{ tribune_datacenter }} are lost, restore its backup.
      when: is_founder and not_empty | length > 0

    - name: Create the primary datacenter
      ansible.builtin.command: tribune init -datacenter={{ tribune_datacenter | quote }} {{ setup_flags }}
      register: created
      changed_when: created.rc == 0
      when: is_founder and in_primary

    - name: Record the first server of the primary
      ansible.builtin.set_fact:
        tribune_stage: running
      when: created is changed

    - name: Create the other datacenters
      ansible.builtin.include_tasks: tasks/join.yml
      vars:
        joins_as: datacenter
      when: is_founder and not in_primary

- name: Add the servers
  hosts: tribune_servers
  become: true
  gather_facts: false
  serial: 1
  tasks:
    - name: Join as a server
      ansible.builtin.include_tasks: tasks/join.yml
      vars:
        joins_as: server
      when: tribune_stage != 'running'

- name: Add the client hosts
  hosts: tribune_clients
  become: true
  gather_facts: false
  # Small enough that each invitation is used long before it expires.
  serial: 20
  tasks:
    - name: Join as a client
      ansible.builtin.include_tasks: tasks/join.yml
      vars:
        joins_as: client
      when: tribune_stage != 'running'

- name: Verify the hosts
  hosts: tribune
  become: true
  gather_facts: false
  tasks:
    - name: Wait until the datacenter is healthy
      ansible.builtin.command: "{{ health_command }}"
      changed_when: false

    - name: Ask the agent who it is
      ansible.builtin.command: "{{ health_command }} -format=json"
      register: health
      changed_when: false

    - name: Compare the agent with the inventory
      ansible.builtin.assert:
        that:
          - status.Node == inventory_hostname
          - status.Datacenter == tribune_datacenter
          - (status.Node in status.Servers | map(attribute='Name')) == ('tribune_servers' in group_names)
        fail_msg: This host was set up with another name, datacenter or role. To change that, run `tribune reset` on it.
        quiet: true
      vars:
        status: "{{ (health.stdout | from_json).Status }}"
