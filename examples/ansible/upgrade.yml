# Installs the package in tribune_package on every host, and restarts the agents one at a time: the servers of the
# secondary datacenters, those of the primary, and then the client agents. Any failure stops the playbook.
#
# It restarts only the agents whose binary has been replaced, so another run continues where one has stopped.

- name: Install the new version
  hosts: tribune
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Refuse check mode
      ansible.builtin.fail:
        msg: --check is not supported, because each step depends on the result of the previous one.
      when: ansible_check_mode

    - name: Check that the datacenters are healthy
      ansible.builtin.command: "{{ health_command }}"
      changed_when: false
      when: "'tribune_servers' in group_names"

    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ tribune_package }}"
        dest: "{{ package_copy }}"
        mode: "0644"

    - name: Compare the package with the installed one
      ansible.builtin.shell: dpkg-deb --field {{ package_copy }} Version && dpkg-query --show -f '${Version}' tribune
      register: versions
      changed_when: false

    - name: Replace the package
      when: versions.stdout_lines | unique | length > 1
      block:
        - name: Save a backup on one server of each datacenter
          ansible.builtin.command: tribune backup save /var/backups/tribune-before-{{ versions.stdout_lines[0] }}.backup
          changed_when: true
          when: inventory_hostname == site_servers | select('in', ansible_play_hosts) | first | default('')

        - name: Install the package
          ansible.builtin.apt:
            deb: "{{ package_copy }}"
            allow_downgrade: true

    - name: Validate the configuration with the new version
      ansible.builtin.command: runuser -u tribune -- tribune validate /etc/tribune.d
      changed_when: false

- name: Restart the servers of the secondary datacenters
  hosts: tribune_servers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Restart the server
      ansible.builtin.import_tasks: tasks/restart.yml
      when: not in_primary

- name: Restart the servers of the primary datacenter
  hosts: tribune_servers
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Restart the server
      ansible.builtin.import_tasks: tasks/restart.yml
      when: in_primary

- name: Restart the client agents
  hosts: tribune_clients
  become: true
  gather_facts: false
  serial: "{{ tribune_client_batch | default(1) }}"
  any_errors_fatal: true
  tasks:
    - name: Restart the client agent
      ansible.builtin.import_tasks: tasks/restart.yml
