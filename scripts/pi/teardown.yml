# Takes back what setup.yml, deploy.yml and serve.yml did, except for Debian's packages. The processor's governor and the interface's
# settings are the system's own again after the next start.
- name: Take everything back
  hosts: all
  become: true
  # No other facts are used.
  gather_subset: ["!all", "!min", service_mgr]
  tasks:
    - name: Do not apply the settings any more
      ansible.builtin.systemd:
        name: harness-measuring.service
        enabled: false
      when: ansible_service_mgr == "systemd"
      failed_when: false

    - name: Serve no jobs any more
      ansible.builtin.systemd:
        name: checkpoint-store.service
        state: stopped
        enabled: false
      when: ansible_service_mgr == "systemd"
      failed_when: false

    - name: Remove the files
      ansible.builtin.file:
        path: "{{ item }}"
        state: absent
      loop:
        - "{{ harness_program | default('/usr/local/bin/harness') }}"
        - /var/lib/harness
        - /usr/local/sbin/harness-measuring
        - /etc/default/harness-measuring
        - /etc/systemd/system/harness-measuring.service
        - /etc/default/checkpoint-store
        - /etc/systemd/system/checkpoint-store.service

    # With `-e harness_user=NAME`, as in setup.yml: only whom that made.
    - name: See whether the user that nodes ran as is there
      ansible.builtin.getent:
        database: passwd
        key: "{{ harness_user }}"
        fail_key: false
      when: harness_user is defined

    - name: Remove the user that nodes ran as
      ansible.builtin.user:
        name: "{{ harness_user }}"
        state: absent
        remove: true
      when: harness_user is defined and (getent_passwd[harness_user] or ['', '', '', ''])[3] == 'harness nodes'
