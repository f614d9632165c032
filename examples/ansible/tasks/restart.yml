# Restarts an agent whose binary has been replaced, and waits until it reports a healthy datacenter.

# An installation creates a new file, while the agent keeps the old one open. This fails if the agent does not run.
- name: Compare the running binary with the installed one
  ansible.builtin.shell: |
    pid=$(systemctl show --property=MainPID --value tribune)
    stat --dereference --format=%i "/proc/$pid/exe" /usr/bin/tribune
  register: inodes
  changed_when: false

- name: Restart the agent if it is outdated
  when: inodes.stdout_lines | unique | length > 1
  block:
    # Another server may have failed since the last check, and the restart would then stop all writes.
    - name: Check that the datacenter can spare this server
      ansible.builtin.command: "{{ health_command }}"
      changed_when: false
      when: "'tribune_servers' in group_names"

    - name: Restart the agent
      ansible.builtin.systemd_service:
        name: tribune
        state: restarted

    - name: Wait until the datacenter is healthy
      ansible.builtin.command: "{{ health_command }}"
      changed_when: false
