# Sets up a host with an invitation of its own. `joins_as` is server, client or datacenter.

- name: Choose the server that invites this host
  ansible.builtin.set_fact:
    inviter: >-
      {{ groups.tribune_servers | map('extract', hostvars)
         | selectattr('tribune_stage', 'defined') | selectattr('tribune_stage', 'eq', 'running')
         | selectattr('tribune_datacenter', 'eq', tribune_primary if joins_as == 'datacenter' else tribune_datacenter)
         | map(attribute='inventory_hostname') | first | default('') }}

- name: Require such a server
  ansible.builtin.fail:
    msg: No running server can invite this host. With --limit, include one.
  when: inviter == ''

# A new invitation would let an empty datacenter take the place of one that has lost its servers.
- name: Ask the primary for its datacenters
  ansible.builtin.command: tribune catalog datacenters
  delegate_to: "{{ inviter }}"
  register: known
  changed_when: false
  when: joins_as == 'datacenter'

- name: Refuse to create a datacenter that the primary knows
  ansible.builtin.fail:
    msg: >-
      Not creating {{ tribune_datacenter }}, because the primary knows it. If its servers are lost, restore its backup.
  when: joins_as == 'datacenter' and tribune_stage == 'empty' and tribune_datacenter in known.stdout_lines

# The invitation lets a reinstalled host take over its former name, which must not lock out a host that still runs.
- name: Wait until no running agent has this name
  ansible.builtin.command: tribune members -format=json -status=alive
  delegate_to: "{{ inviter }}"
  register: alive
  changed_when: false
  until: alive.rc == 0 and inventory_hostname not in alive.stdout | from_json | map(attribute='Name')
  retries: 20
  delay: 3
  when: joins_as != 'datacenter'

- name: Invite and join
  vars:
    # The flag that ties the invitation to this host, and the field under which `tribune invite list` shows it.
    invite_flag: "{{ '-datacenter' if joins_as == 'datacenter' else '-' ~ joins_as ~ ' -replace' }}"
    invite_field: "{{ 'Datacenter' if joins_as == 'datacenter' else 'Replace' }}"
    invitee: "{{ tribune_datacenter if joins_as == 'datacenter' else inventory_hostname }}"
  # Otherwise, Ansible skips `always` for a host that has become unreachable.
  ignore_unreachable: true
  block:
    # no_log also hides an error, so the next task shows the standard error, which never contains a secret.
    - name: Create an invitation
      ansible.builtin.command: tribune invite {{ invite_flag }}={{ invitee | quote }} -ttl=10m
      delegate_to: "{{ inviter }}"
      register: invitation
      no_log: true
      changed_when: invitation.rc == 0
      failed_when: false

    - name: Report why there is no invitation
      ansible.builtin.fail:
        msg: "{{ invitation.stderr | default(inviter ~ ' did not run `tribune invite`.', true) }}"
      when: invitation.rc | default(1) != 0

    - name: Join
      ansible.builtin.command:
        cmd: tribune join {{ '-wan' if joins_as == 'datacenter' else '' }} -invite-file=- {{ setup_flags }}
        stdin: "{{ invitation.stdout }}"
      register: joined
      no_log: true
      changed_when: joined.rc == 0
      failed_when: false

    - name: Report why the host has not joined
      ansible.builtin.fail:
        msg: "{{ joined.stderr | default('The host did not finish `tribune join`.', true) }}"
      when: joined.rc | default(1) != 0

    - name: Record that the host is running
      ansible.builtin.set_fact:
        tribune_stage: running

  always:
    # The list also has the invitation of an earlier run that was killed.
    - name: List the invitations
      ansible.builtin.command: tribune invite list -format=json
      delegate_to: "{{ inviter }}"
      ignore_unreachable: false
      register: invitations
      changed_when: false

    - name: Revoke the unused invitations of this host
      ansible.builtin.command: tribune invite revoke {{ item }}
      delegate_to: "{{ inviter }}"
      ignore_unreachable: false
      loop: >-
        {{ invitations.stdout | from_json | selectattr('Status', 'eq', 'open') | selectattr(invite_field, 'defined')
           | selectattr(invite_field, 'eq', invitee) | map(attribute='ID') }}
      changed_when: true
